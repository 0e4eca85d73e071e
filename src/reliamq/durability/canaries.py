"""Remembers a few of the inbox rows and completed leases on which reconciliation has relied: the *canaries*.

A restore loses the latest commits, so it takes the newest canaries with it. A redelivery can insert such a row again,
but with a later expiry time. The oldest canary is in most backups, so it shows whether its table is filled again.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from reliamq.parts.paging import pages_of
from reliamq.stores.group_table.rows import RecordedGroups
from reliamq.stores.history_tables import Evidence, Inbox

__all__ = ["Canaries", "DatabaseCanaries"]

TABLES = {Evidence.INBOX: "reliamq_processed", Evidence.LEASE: "reliamq_lease"}
TOUCH_SECONDS = 0.05
"""Each duplicate that the inbox discards adds a millisecond to the expiry time of its row."""
MARGIN_SECONDS = 60.0
"""The tolerance for the times at which a row was written and expires."""
IDS_PER_QUERY = 2000


class InboxReader(Protocol):
    """The database of a service. See `reliamq.history.tracking.reader.ServiceReader`."""

    offset: float
    groups: RecordedGroups
    problem: str | None
    is_restoring: bool
    on_processed: Callable[[Inbox, Mapping[str, float]], None] | None

    @property
    def name(self) -> str: ...

    async def processed(
        self, evidence: Evidence, topic: str, group: str, message_type: str, ids: Sequence[str]
    ) -> Mapping[str, float]: ...


class Canary(NamedTuple):
    """The primary key of a row, and its expiry time. Older versions store their only canary in this form too."""

    topic: str
    group: str
    message_type: str
    message_id: str
    expires_at: float


class Canaries:
    """The canaries in one table, during one round.

    Args:
        reader: The database.
        service: Its name in the setting `services`, or None for this application.
        evidence: The table.
        stored: The stored canaries of all databases, which `verify` updates.
        count: How many of the newest rows to keep. Rows do not commit exactly in the order of their times.
    """

    def __init__(
        self, reader: InboxReader, service: str | None, evidence: Evidence, stored: dict[str, list[Any]], count: int
    ) -> None:
        self._reader = reader
        self._evidence = evidence
        self._stored = stored
        self._count = count
        self._name = f"{service or ''}/{TABLES[evidence]}"
        self._awaited_name = f"{self._name}/awaited"  # the time of the loss, followed by the oldest lost canary
        self._candidates: set[Canary] = set()
        self._windows = {
            (row.topic, row.group, row.message_type): row.evidence_seconds for row in reader.groups.handlers
        }

    @property
    def has_candidates(self) -> bool:
        """Whether a check has relied on rows that no stored canary covers yet."""
        return bool(self._candidates)

    @property
    def empty_seconds(self) -> float:
        """For how long even the oldest canary has been gone, or infinity if it is there."""
        awaited = self._stored.get(self._awaited_name)
        return math.inf if awaited is None else abs(self._now - float(awaited[0]))

    def add(self, inbox: Inbox, found: Mapping[str, float]) -> None:
        """Consider the rows that a check has just read."""
        rows = (Canary(inbox.topic, inbox.group, inbox.message_type, *row) for row in found.items())
        self._candidates.update(self._select(rows))

    async def verify(self) -> tuple[bool, bool]:
        """Return whether a canary was lost, and whether a lost one has returned. An unreadable table changes nothing.

        A canary is replaced only here, after it has outlasted the read of its successor. So no restore falls between.
        """
        names = [name for name in self._stored if name == self._name or name.startswith(f"{self._name}#")]
        expected = self._unexpired({*self._candidates, *(Canary(*self._stored[name]) for name in names)})
        entry = self._stored.get(self._awaited_name)
        awaited = self._unexpired([] if entry is None else [Canary(*entry[1:])])

        survivors = await self._find({*expected, *awaited})
        if self._reader.problem is not None:
            return False, False

        self._candidates.clear()
        for name in names:
            del self._stored[name]
        for index, canary in enumerate(self._select(set(survivors.values()))):
            self._stored[f"{self._name}#{index}" if index else self._name] = list(canary)

        has_returned = any(canary in survivors for canary in awaited)
        if has_returned or not awaited:
            self._stored.pop(self._awaited_name, None)

        oldest = min(expected, key=self._handled_at, default=None)
        if oldest is not None and oldest not in survivors and not has_returned:
            self._stored[self._awaited_name] = [self._now, *oldest]
        return any(canary not in survivors for canary in expected), has_returned

    async def _find(self, canaries: Collection[Canary]) -> Mapping[Canary, Canary]:
        """Return the current row of each canary that still exists."""
        by_inbox = defaultdict[Inbox, list[Canary]](list)
        for canary in canaries:
            by_inbox[Inbox(self._evidence, canary.topic, canary.group, canary.message_type)].append(canary)

        survivors = {}
        for inbox, its_canaries in by_inbox.items():
            for page in pages_of(its_canaries, IDS_PER_QUERY):
                found = await self._reader.processed(*inbox, [canary.message_id for canary in page])
                for canary in page:
                    expires_at = found.get(canary.message_id, math.inf)
                    if abs(expires_at - canary.expires_at) <= TOUCH_SECONDS:
                        survivors[canary] = canary._replace(expires_at=expires_at)
        return survivors

    def _select(self, rows: Iterable[Canary]) -> Collection[Canary]:
        """Return the newest rows and the oldest one."""
        ordered = sorted(self._unexpired(rows), key=self._handled_at, reverse=True)

        # A row from before the window was shortened seems to be from the future, and must not displace newer ones
        limit = self._now + MARGIN_SECONDS
        plausible = [row for row in ordered if self._handled_at(row) <= limit]
        return dict.fromkeys([*plausible[: self._count], *ordered[:1], *ordered[-1:]])

    def _unexpired(self, rows: Iterable[Canary]) -> list[Canary]:
        limit = self._now + MARGIN_SECONDS
        return [row for row in rows if row.expires_at > limit]

    def _handled_at(self, row: Canary) -> float:
        return row.expires_at - self._windows.get(row[:3], 0.0)

    @property
    def _now(self) -> float:
        return time.monotonic() + self._reader.offset


class DatabaseCanaries:
    """The canaries in one database, during one round of reconciliation. See `Canaries` for the arguments."""

    def __init__(self, reader: InboxReader, service: str | None, stored: dict[str, list[Any]], count: int) -> None:
        self.reader = reader
        self.tables = {kind: Canaries(reader, service, kind, stored, count) for kind in TABLES}
        self._stored = stored
        self._service = service
        reader.on_processed = self._add

    def _add(self, inbox: Inbox, found: Mapping[str, float]) -> None:
        self.tables[inbox.evidence].add(inbox, found)

    async def verify(self) -> tuple[bool, bool]:
        """Return whether the database has lost data, and whether earlier results are in doubt for any reason."""
        results = [await table.verify() for table in self.tables.values()]
        has_lost = any(is_lost for is_lost, _ in results)
        has_changed = any(map(any, results))

        if self.reader.problem is not None:
            return has_lost, has_changed or self.reader.is_restoring
        return has_lost, self._have_handlers_returned() or has_changed

    def _have_handlers_returned(self) -> bool:
        """Count the rows of handlers, which only a restore or an operator removes. Without them, a loss is unknown."""
        name = f"{self._service or ''}/handlers"
        count = len(self.reader.groups.handlers)
        previous, highest = self._stored.get(name, (0, 0))

        self._stored[name] = [count, max(count, highest)]
        return bool(previous < min(count, highest))
