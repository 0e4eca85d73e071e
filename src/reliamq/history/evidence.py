"""Reads what one database has recorded about consumer groups and messages. Every query uses an index."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, NamedTuple

import anyio
from sqlalchemy import ARRAY, ColumnElement, Row, Select, String, Table, any_, bindparam, select
from sqlalchemy.exc import DBAPIError, SQLAlchemyError

from reliamq.database import lacks_table, now_seconds, permanent_errors
from reliamq.history.decision import MessageEvents, Verdict
from reliamq.history.results import FailedAttempt, GroupState
from reliamq.history.sources import Source
from reliamq.history.tables import Event, Evidence, history_tables
from reliamq.idempotency.tables import lease, placed, processed
from reliamq.runtime.errors import summarize_error
from reliamq.spi import ReliamqError

__all__ = ["DATABASE_ERRORS", "EventRow", "EvidenceReader", "GroupRow", "summarize_events"]

DATABASE_ERRORS = (SQLAlchemyError, OSError, ReliamqError)
CLOCK_SAMPLES = 3
SERVICE_TIMEOUT_SECONDS = 30.0
"""Another service's database counts as unreachable if a query takes longer."""


@dataclass(frozen=True, slots=True)
class GroupRow:
    """A row of `reliamq_history_group`, with local times. `changed_at` is -inf if the row has never changed."""

    topic: str
    group: str
    message_type: str
    evidence: Evidence
    evidence_seconds: float
    history_seconds: float
    first_seen_at: float
    last_seen_at: float
    changed_at: float


class EventRow(NamedTuple):
    """A row of `reliamq_history_event`. `offset` is the difference between its database's clock and local time."""

    message_id: str
    message_type: str
    event: str
    happened_at: float
    attempt: int | None
    retry_at: float | None
    detail: str | None
    offset: float


class EvidenceReader:
    """Reads one set of reliamq's tables. A missing table counts as empty.

    An error of the application's own database is raised. After an error of another service's, `problem` describes it,
    and every further read returns nothing.

    Attributes:
        source: The tables.
        offset: Subtract this from a time of the database to get a local time, which errs on the late side.
        groups: The rows of `reliamq_history_group`.
        missing_tables: The tables that turned out not to exist.
        problem: Why the database cannot be read, or None.
    """

    def __init__(self, source: Source) -> None:
        self.source = source
        self.offset = 0.0
        self.groups: Sequence[GroupRow] = ()
        self.missing_tables: set[str] = set()
        self.problem: str | None = None

        self._engine = source.reading
        self._history = history_tables(source.tables)
        self._tables = {Evidence.INBOX: placed(processed, source.tables), Evidence.LEASE: placed(lease, source.tables)}

    @property
    def name(self) -> str:
        """The owner of the tables, for notes."""
        owner = "this application" if self.source.service is None else f"service '{self.source.service}'"
        return owner if self.source.tenant is None else f"{owner} for tenant '{self.source.tenant}'"

    async def load(self) -> None:
        """Read the clock and the groups."""
        offsets = []
        for _ in range(CLOCK_SAMPLES):
            offsets += [float(now) - time.monotonic() for (now,) in await self._read(select(now_seconds()))]
        self.offset = max(offsets, default=0.0)  # the one with the least latency

        self.groups = [self._group_row(row) for row in await self._read(select(self._history.group))]
        await self._read(select(self._history.event.c.position).limit(1))  # shows whether the table exists

    def _group_row(self, row: Row[Any]) -> GroupRow:
        is_known = row.evidence in list(Evidence)  # a newer version may have more kinds
        return GroupRow(
            row.topic,
            row.group_name,
            row.message_type,
            Evidence(row.evidence) if is_known else Evidence.NONE,
            row.evidence_seconds,
            row.history_seconds,
            row.first_seen_at - self.offset,
            row.last_seen_at - self.offset,
            -math.inf if row.changed_at is None else row.changed_at - self.offset,
        )

    async def processed(
        self, evidence: Evidence, topic: str, group: str, message_type: str, ids: Sequence[str]
    ) -> Mapping[str, float]:
        """Return those of `ids` that are in the inbox or have a completed lease, with their expiry times."""
        table = self._tables[evidence]
        query = self._select_processed(table, topic, group, message_type).where(self._among(table, ids))
        return dict(await self._read(query))

    async def has_processed_any(self, topic: str, group: str, message_type: str) -> bool:
        """Return whether a group has a record of any message of this type."""
        for table in self._tables.values():
            query = self._select_processed(table, topic, group, message_type)
            if await self._read(query.order_by(table.c.message_id).limit(1)):  # the order selects the primary key
                return True
        return False

    def _select_processed(self, table: Table, topic: str, group: str, message_type: str) -> Select[Any]:
        query = select(table.c.message_id, table.c.expires_at)
        query = query.filter_by(topic=topic, group_name=group, message_type=message_type)
        return query.where(table.c.done) if "done" in table.c else query

    async def events(self, topic: str, group: str, ids: Sequence[str]) -> Sequence[EventRow]:
        """Return the events of these messages in a group."""
        table = self._history.event
        columns = [table.c[name] for name in EventRow._fields if name != "offset"]
        query = select(*columns).filter_by(topic=topic, group_name=group).where(self._among(table, ids))
        return [EventRow._make((*row, self.offset)) for row in await self._read(query)]

    def _among(self, table: Table, ids: Sequence[str]) -> ColumnElement[bool]:
        if self._engine.dialect.name == "postgresql":  # one array, because drivers are slow to parse many parameters
            return table.c.message_id == any_(bindparam("ids", ids, ARRAY(String)))
        return table.c.message_id.in_(ids)

    async def _read(self, query: Select[Any]) -> Sequence[Any]:
        if self.source.service is None:
            return await self._execute(query)
        if self.problem is not None:
            return []

        try:
            with anyio.fail_after(SERVICE_TIMEOUT_SECONDS):
                return await self._execute(query)
        except DATABASE_ERRORS as error:
            setting = f"services.{self.source.service}.database"
            self.problem = f"the database of {self.name} cannot be read ({summarize_error(error)}); check {setting}"
            return []

    async def _execute(self, query: Select[Any]) -> Sequence[Row[Any]]:
        tables = {table.name for table in query.columns_clause_froms if isinstance(table, Table)}
        if tables & self.missing_tables:
            return []

        try:
            with permanent_errors(self._engine.url):
                async with self._engine.connect() as connection:
                    return (await connection.execute(query)).all()
        except DBAPIError as error:
            if not any(lacks_table(error, table) for table in tables):
                raise
            self.missing_tables |= tables
            return []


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
