"""The interface through which the records of a service are read, from its database or from its dashboard.

The records are also the JSON of the dashboard's API. Other versions of reliamq read them, so a new field needs a
default. All times are Unix times by the clock of the service's database.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from reliamq.history.tables import Evidence

__all__ = ["MAX_NOTICES", "NOTICE_PREFIX", "EventRecord", "EvidenceStore", "GroupRecord", "Notice"]

NOTICE_PREFIX = "notice/"
MAX_NOTICES = 1000


@dataclass(frozen=True, slots=True)
class GroupRecord:
    """A row of `reliamq_history_group`."""

    topic: str
    group_name: str
    message_type: str
    evidence: str
    evidence_seconds: float
    history_seconds: float
    first_seen_at: float
    last_seen_at: float
    changed_at: float | None


class EventRecord(NamedTuple):
    """A row of `reliamq_history_event`. `event` may be of a kind that only a newer version knows."""

    message_id: str
    message_type: str
    event: str
    happened_at: float
    attempt: int | None
    retry_at: float | None
    detail: str | None


class Notice(NamedTuple):
    """A row of `reliamq_history_progress` that is meant for other services too. `name` starts with `notice/`."""

    name: str
    state: str
    checked_at: float


class EvidenceStore(Protocol):
    """One set of reliamq's tables. A table that does not exist counts as empty, and any other failure is raised.

    Attributes:
        missing_tables: The tables that turned out not to exist.
    """

    missing_tables: set[str]

    async def now(self) -> float:
        """Return the time of the database."""

    async def groups(self) -> Sequence[GroupRecord]:
        """Return the groups and their handlers."""

    async def processed(
        self, evidence: Evidence, topic: str, group: str, message_type: str, ids: Sequence[str]
    ) -> Mapping[str, float]:
        """Return those of `ids` that are in the inbox or have a completed lease, with their expiry times."""

    async def has_processed_any(self, topic: str, group: str, message_type: str) -> bool:
        """Return whether a group has a record of any message of this type."""

    async def events(self, topic: str, group: str, ids: Sequence[str]) -> Sequence[EventRecord]:
        """Return the events of these messages in a group."""

    async def notices(self, prefix: str) -> Sequence[Notice] | None:
        """Return the newest `MAX_NOTICES` notices with this prefix, or None if their table is missing or forbidden."""
