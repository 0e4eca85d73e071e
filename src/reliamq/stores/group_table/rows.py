"""Turns the rows of the table into one record for each group. Nothing here does I/O."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from pydantic import FiniteFloat

from reliamq.stores.history_tables import Evidence, UnixTime
from reliamq.topics.groups import GroupKey

__all__ = ["REFRESH_SECONDS", "GroupRow", "RecordedGroup", "RecordedGroups", "StoredGroup"]

REFRESH_SECONDS = 600.0
"""While a worker runs a group and can reach the database, the group's `last_seen_at` is never older than this."""
DISCOVERED_SECONDS = 0.0
"""The `evidence_seconds` of an `ELSEWHERE` row for a group that the application has only seen on the broker.

Such a row is never refreshed. It keeps the group known after the broker has lost it.
"""
WHOLE_GROUP = ""
"""The `message_type` of the row that describes a group itself, and not one of its handlers."""
FORMER_WINDOW = "(former window) "
"""The start of the `message_type` of a row that records a retention period which a deploy has raised."""
RETIREMENT = "(retired)"
"""The `message_type` of a row that says that the group was deleted on purpose at its `last_seen_at`."""


@dataclass(frozen=True, slots=True)
class StoredGroup:
    """A row of `reliamq_history_group`."""

    topic: str
    group_name: str
    message_type: str
    evidence: str
    evidence_seconds: FiniteFloat
    history_seconds: FiniteFloat
    first_seen_at: UnixTime
    last_seen_at: UnixTime
    changed_at: UnixTime | None


@dataclass(frozen=True, slots=True)
class GroupRow:
    """The row of a group or a handler, with converted times. `changed_at` is -inf if the row has never changed."""

    topic: str
    group: str
    message_type: str
    evidence: Evidence
    evidence_seconds: float
    history_seconds: float
    first_seen_at: float
    last_seen_at: float
    changed_at: float


@dataclass(slots=True)
class RecordedGroup:
    """What one database has recorded about a group.

    Attributes:
        whole: The row of the group itself, or None.
        handlers: The rows of its current and former handlers, by message type.
        former_windows: Each retention period that a deploy has raised, in seconds, and when it was last in force.
        retired_at: When the group was last deleted on purpose, or -inf.
    """

    whole: GroupRow | None = None
    handlers: dict[str, GroupRow] = field(default_factory=dict)
    former_windows: dict[float, float] = field(default_factory=dict)
    retired_at: float = -math.inf

    @property
    def rows(self) -> Sequence[GroupRow]:
        """The rows of the group and its handlers. A retirement leaves none."""
        return [row for row in (self.whole, *self.handlers.values()) if row is not None]

    @property
    def is_handled_here(self) -> bool:
        """Whether the database's application had the group's handlers when it last recorded the group."""
        return self.whole is not None and self.whole.evidence is not Evidence.ELSEWHERE

    @property
    def is_only_discovered(self) -> bool:
        """Whether the application has seen the group on the broker, but has never declared it."""
        return self.whole is not None and not self.is_handled_here and self.whole.evidence_seconds == DISCOVERED_SECONDS

    @property
    def current_handlers(self) -> Mapping[str, GroupRow]:
        """The handlers that no deploy has removed."""
        if self.whole is None or not self.is_handled_here:
            return {}
        return {name: row for name, row in self.handlers.items() if row.last_seen_at >= self.whole.last_seen_at}


class RecordedGroups:
    """The groups in one database.

    Args:
        stored: The rows of its table. They are also the JSON of the dashboard's API.
        offset: Is subtracted from each time.

    Attributes:
        by_key: Each group, including the retired ones.
        rows: The rows of all groups and handlers.
        handlers: The rows of all current and former handlers.
        current_handlers: The rows of the handlers that no deploy has removed.
    """

    def __init__(self, stored: Iterable[StoredGroup] = (), offset: float = 0.0) -> None:
        self.by_key: dict[GroupKey, RecordedGroup] = {}
        for row in stored:
            self._add(_group_row(row, offset))

        groups = self.by_key.values()
        self.rows = [row for group in groups for row in group.rows]
        self.handlers = [row for group in groups for row in group.handlers.values()]
        self.current_handlers = [row for group in groups for row in group.current_handlers.values()]

    def of(self, topic: str, group: str) -> RecordedGroup:
        """Return the record of a group, which is empty if the group is unknown."""
        return self.by_key.get((topic, group)) or RecordedGroup()

    def _add(self, row: GroupRow) -> None:
        group = self.by_key.setdefault((row.topic, row.group), RecordedGroup())
        if row.message_type == WHOLE_GROUP:
            group.whole = row
        elif row.message_type == RETIREMENT:
            group.retired_at = row.last_seen_at
        elif row.message_type.startswith(FORMER_WINDOW):
            group.former_windows[row.evidence_seconds] = row.last_seen_at
        else:
            group.handlers[row.message_type] = row


def _group_row(row: StoredGroup, offset: float) -> GroupRow:
    is_known = row.evidence in list(Evidence)  # a newer version may have more kinds
    return GroupRow(
        row.topic,
        row.group_name,
        row.message_type,
        Evidence(row.evidence) if is_known else Evidence.NONE,
        row.evidence_seconds,
        row.history_seconds,
        row.first_seen_at - offset,
        row.last_seen_at - offset,
        -math.inf if row.changed_at is None else row.changed_at - offset,
    )
