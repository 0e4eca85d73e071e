"""Reads what one service has recorded about consumer groups and messages, and converts its times to local ones."""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime

import anyio
from sqlalchemy.exc import SQLAlchemyError

from reliamq.database.schema.restores import RestoreInProgress
from reliamq.history.results import FailedAttempt, GroupState
from reliamq.history.storage.sources import MissingFile, RemoteSource, Source
from reliamq.history.storage.sql_store import SqlStore
from reliamq.history.storage.store import RecordStore, ServiceUnavailable, StoredEvent
from reliamq.history.tracking.decision import MessageEvents, Verdict
from reliamq.runtime.errors import summarize_error
from reliamq.spi import ReliamqError
from reliamq.stores.group_table.rows import RecordedGroups, StoredGroup
from reliamq.stores.history_tables import Event, Evidence, Inbox
from reliamq.stores.progress_table.notices import Notice

__all__ = ["DATABASE_ERRORS", "EventRow", "ServiceReader", "summarize_events"]


DATABASE_ERRORS = (SQLAlchemyError, OSError, ReliamqError)
CLOCK_SAMPLES = 3
SERVICE_TIMEOUT_SECONDS = 30.0
"""Another service's database counts as unreachable if a query takes longer."""


@dataclass(frozen=True, slots=True)
class EventRow(StoredEvent):
    """A stored event with `offset`, the difference between its database's clock and local time."""

    offset: float = field(compare=False)


class ServiceReader:
    """Reads one set of reliamq's tables. A missing table counts as empty.

    An error of the application's own database is raised. After an error of another service's, `problem` describes it,
    and every further read returns nothing.

    Attributes:
        source: The tables.
        offset: Subtract this from a time of the database to get a local time, which errs on the late side.
        groups: The recorded groups, with local times.
        problem: Why the database cannot be read, or None.
        is_restoring: Whether the problem is an unfinished restore.
        is_unavailable: Whether the problem is one that a restart of the service's dashboard causes.
        on_processed: Called with each result of `processed` that is not empty.
    """

    def __init__(self, source: Source | RemoteSource) -> None:
        self.source = source
        self.offset = 0.0
        self.groups = RecordedGroups()
        self.problem: str | None = None
        self.is_restoring = False
        self.is_unavailable = False
        self.on_processed: Callable[[Inbox, Mapping[str, float]], None] | None = None
        self._store = _store_of(source)
        self._lacks_file = False

    @property
    def missing_tables(self) -> set[str]:
        """The tables that turned out not to exist."""
        return self._store.missing_tables

    @property
    def is_unprepared(self) -> bool:
        """Whether the database lacks its file or a table, as it does before the service's first start."""
        return self._lacks_file or bool(self.missing_tables)

    @property
    def name(self) -> str:
        """The owner of the tables, for notes."""
        owner = "this application" if self.source.service is None else f"service '{self.source.service}'"
        return owner if self.source.tenant is None else f"{owner} for tenant '{self.source.tenant}'"

    async def load(self) -> None:
        """Read the clock and the groups."""
        await self.read_clock()
        stored: Sequence[StoredGroup] = await self._read(self._store.groups, ())
        self.groups = RecordedGroups(stored, self.offset)

    async def read_clock(self) -> None:
        """Set `offset`."""
        self.offset = await self._read(self._measure_offset, 0.0)

    async def _measure_offset(self) -> float:
        offsets = [await self._store.now() - time.monotonic() for _ in range(CLOCK_SAMPLES)]
        return max(offsets)  # the one with the least latency

    async def processed(
        self, evidence: Evidence, topic: str, group: str, message_type: str, ids: Sequence[str]
    ) -> Mapping[str, float]:
        """Return those of `ids` that are in the inbox or have a completed lease, with their expiry times."""
        inbox = Inbox(evidence, topic, group, message_type)
        found: Mapping[str, float] = await self._read(lambda: self._read_processed(inbox, ids), {})
        if found and self.on_processed is not None:
            self.on_processed(inbox, found)
        return found

    async def _read_processed(self, inbox: Inbox, ids: Sequence[str]) -> Mapping[str, float]:
        found = await self._store.processed(*inbox, ids)
        if found is None and any(row.evidence is inbox.evidence for row in self.groups.handlers):
            raise RestoreInProgress(
                f"the {inbox.evidence} table has disappeared, as it does during a restore; wait until that ends, or "
                "create the table"
            )
        return found or {}

    async def has_processed_any(self, topic: str, group: str, message_type: str) -> bool:
        """Return whether a group has a record of any message of this type."""
        return await self._read(lambda: self._store.has_processed_any(topic, group, message_type), False)

    async def events(self, topic: str, group: str, ids: Sequence[str]) -> Sequence[EventRow]:
        """Return the events of these messages in a group, including those of kinds that this version does not know."""
        records: Sequence[StoredEvent] = await self._read(lambda: self._store.events(topic, group, ids), ())
        return [EventRow(**asdict(record), offset=self.offset) for record in records]

    async def last_loss_at(self) -> float | None:
        """Return when the service last noticed a loss, by the database's clock, or None."""
        return await self._read(self._store.last_loss_at, None)

    async def notices(self, prefix: str) -> Sequence[Notice]:
        """Return the newest notices with this prefix. Their times are the database's."""
        return await self._read(lambda: self._store.notices(prefix), None) or ()

    async def _read[T](self, read: Callable[[], Awaitable[T]], nothing: T) -> T:
        if self.source.service is None:
            return await read()
        if self.problem is not None:
            return nothing

        try:
            with anyio.fail_after(SERVICE_TIMEOUT_SECONDS):
                return await read()
        except DATABASE_ERRORS as error:
            self.is_restoring = isinstance(error, RestoreInProgress)
            self.is_unavailable = isinstance(error, ServiceUnavailable)
            self._lacks_file = isinstance(error, MissingFile)
            self.problem = self._describe(summarize_error(error))
            return nothing

    def _describe(self, cause: str) -> str:
        if self.is_restoring:
            return f"the database of {self.name} cannot be read: {cause}"
        if isinstance(self.source, RemoteSource):
            return f"the dashboard of {self.name} cannot be read: {cause}"
        return f"the database of {self.name} cannot be read ({cause}); check services.{self.source.service}.database"


def _store_of(source: Source | RemoteSource) -> RecordStore:
    if isinstance(source, Source):
        return SqlStore(source)

    from reliamq.history.storage.remote.http_store import HttpStore  # it needs httpx, which is optional

    return HttpStore(source.client, source.tenant)


def summarize_events(rows: Sequence[EventRow]) -> MessageEvents:
    """Combine the events of one message in one group, which may come from several databases."""
    dropped = None
    resent_at = -math.inf
    retry_at = -math.inf
    failures = []

    for row in sorted(rows, key=lambda row: (row.happened_at - row.offset, row.attempt or 0)):
        if row.event == Event.DROPPED:
            dropped = Verdict(GroupState.DROPPED, row.happened_at, row.detail or "")
        elif row.event in (Event.REPLAYED, Event.REPAIRED):
            dropped = None
            resent_at = row.happened_at - row.offset
        elif row.event == Event.FAILED:
            retry_at = -math.inf if row.retry_at is None else row.retry_at - row.offset
            failures.append(_failed_attempt(row))

    return MessageEvents(dropped, resent_at, retry_at, failures)


def _failed_attempt(row: EventRow) -> FailedAttempt:
    retry_at = None if row.retry_at is None else datetime.fromtimestamp(row.retry_at, UTC)
    return FailedAttempt(row.attempt or 1, datetime.fromtimestamp(row.happened_at, UTC), row.detail or "", retry_at)
