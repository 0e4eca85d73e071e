"""Finds the tables that have a row for each sent or handled message, in this application and in other services."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Hashable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import anyio
from sqlalchemy import ColumnElement, Connection, Subquery, Table, case, literal_column, select, true

from reliamq.database import has_table
from reliamq.history.storage.sources import RemoteSource, Source, Sources
from reliamq.idempotency.renewals import RENEWAL_TYPE
from reliamq.idempotency.tables import lease, placed, processed
from reliamq.outbox.table import outbox_tables
from reliamq.stores.group_table.rows import GroupRow
from reliamq.stores.group_table.store import read_groups
from reliamq.stores.history_tables import Event, Evidence, history_tables
from reliamq.topics.groups import GroupKey
from reliamq.ui.background import describe_cause

__all__ = ["ActivityTables", "RecordTable", "describe_source", "find_records"]


SOURCE_TIMEOUT_SECONDS = 10.0
KINDS_OF_EVIDENCE = (Evidence.INBOX, Evidence.LEASE, Evidence.NONE)


@dataclass(frozen=True, slots=True)
class RecordTable:
    """A table with a row for each sent or handled message.

    Attributes:
        time: An indexed column, which less `offset` is the time at which the message was sent or handled.
        retention: How long rows are kept, in seconds.
        groups: The groups whose handled messages it has, or None if it has sent messages, whose `GroupKey` has an
            empty group.
        is_counted: Excludes rows that mean something else, such as leases that are still held.
        counts_failures: Whether the counted rows are the failed attempts of `groups` instead.
    """

    source: Source
    table: Table
    time: ColumnElement[float]
    offset: float
    retention: float
    groups: frozenset[GroupKey] | None
    is_counted: ColumnElement[bool]
    counts_failures: bool = False

    @property
    def identity(self) -> Hashable:
        """Stays the same when the databases are opened again."""
        return self.source.service, self.source.tenant, self.table.name, self.offset, self.counts_failures

    def newest(self, since: float, until: float, limit: int, *columns: ColumnElement[Any]) -> Subquery:
        """Select the newest rows of a time range, with the columns `topic`, `group_name`, `at` and `is_counted`."""
        # The time is the only condition, so that the index bounds the cost, however rare a topic is
        group = literal_column("''") if self.groups is None else self.table.c.group_name
        selection = select(
            self.table.c.topic,
            group.label("group_name"),
            (self.time - self.offset).label("at"),
            case((self.is_counted, 1), else_=0).label("is_counted"),
            *columns,
        )
        in_range = selection.where(self.time >= since + self.offset, self.time < until + self.offset)
        return in_range.order_by(self.time.desc()).limit(limit).subquery()


@dataclass(slots=True)
class ActivityTables:
    """The tables of all services and tenants.

    Attributes:
        unrecorded: The groups with a handler that leaves no row.
        failed: The sources that cannot be read.
        troubles: An error message for each of them.
    """

    tables: list[RecordTable] = field(default_factory=list)
    unrecorded: set[GroupKey] = field(default_factory=set)
    failed: set[Source] = field(default_factory=set)
    troubles: list[str] = field(default_factory=list)

    def sent(self) -> list[RecordTable]:
        return [table for table in self.tables if table.groups is None]

    def handled_by(self, group: GroupKey) -> list[RecordTable]:
        return [table for table in self.tables if group in (table.groups or ()) and not table.counts_failures]

    @asynccontextmanager
    async def reading(self, source: Source) -> AsyncIterator[None]:
        """Limit the time of the block. If it fails, report that and forget the source's tables, instead of raising."""
        try:
            with anyio.fail_after(SOURCE_TIMEOUT_SECONDS):
                yield
        except Exception as error:  # shown on the page
            self.failed.add(source)
            self.tables = [table for table in self.tables if table.source is not source]
            self.troubles.append(
                f"{describe_source(source)} cannot be read, so throughput and latency omit its rows: "
                f"{describe_cause(error)}"
            )


async def find_records(sources: Sources, keep_seconds: float) -> ActivityTables:
    """Return the existing tables. `keep_seconds` is the application's own `outbox.keep`."""
    all_sources: dict[tuple[str | None, str | None], Source] = {}
    for tenant in await sources.tenants():
        for source in (await sources.own(tenant), *await sources.other_databases(tenant)):
            all_sources.setdefault((source.service, source.tenant), source)

    by_location: dict[Hashable, Source] = {}
    for source in all_sources.values():
        by_location.setdefault(_location(source), source)

    records = ActivityTables()
    for source in by_location.values():
        retention = keep_seconds if source.service is None else math.inf
        async with records.reading(source), source.reading.connect() as connection:
            await connection.run_sync(_add_tables, records, source, retention)
    return records


def _add_tables(connection: Connection, records: ActivityTables, source: Source, sent_retention: float) -> None:
    sent = outbox_tables(source.tables).sent
    if sent_retention and has_table(connection, sent):
        records.tables.append(RecordTable(source, sent, sent.c.sent_at, 0, sent_retention, None, true()))

    handlers = read_groups(connection, source.tables).current_handlers
    if source.service is None:
        records.tables += _failure_tables(source, handlers)

    groups: dict[tuple[Evidence, float], set[GroupKey]] = {}
    for handler in handlers:
        key = (handler.topic, handler.group)
        kinds = list(KINDS_OF_EVIDENCE) if handler.evidence == Evidence.UPCAST else [handler.evidence]
        for kind in kinds:
            if seconds := handler.history_seconds if kind == Evidence.NONE else handler.evidence_seconds:
                groups.setdefault((kind, seconds), set()).add(key)
            elif handler.evidence == Evidence.NONE:
                records.unrecorded.add(key)

    for (kind, seconds), keys in groups.items():
        table, is_counted = _table_of(kind, source)
        records.tables.append(
            RecordTable(source, table, table.c.expires_at, seconds, seconds, frozenset(keys), is_counted)
        )


def _failure_tables(source: Source, handlers: list[GroupRow]) -> Iterator[RecordTable]:
    events = history_tables(source.tables).event
    is_failure = events.c.event == Event.FAILED.value
    for seconds in {handler.history_seconds for handler in handlers} - {0}:
        keys = frozenset((row.topic, row.group) for row in handlers if row.history_seconds == seconds)
        yield RecordTable(source, events, events.c.expires_at, seconds, seconds, keys, is_failure, counts_failures=True)


def _table_of(evidence: str, source: Source) -> tuple[Table, ColumnElement[bool]]:
    """Return the table that has this kind of evidence, and the condition for its rows of handled messages."""
    if evidence == Evidence.INBOX:
        inbox = placed(processed, source.tables)
        return inbox, inbox.c.message_type != RENEWAL_TYPE
    if evidence == Evidence.LEASE:
        leases = placed(lease, source.tables)
        return leases, leases.c.done & (leases.c.message_type != RENEWAL_TYPE)

    events = history_tables(source.tables).event
    return events, events.c.event == Event.HANDLED.value


def _location(source: Source) -> Hashable:
    """Equal for services that share their tables."""
    return source.engine.url, source.tables, source.tenant


def describe_source(source: Source | RemoteSource) -> str:
    """Return the subject of a sentence about a source."""
    service = "" if source.service is None else f" of service '{source.service}'"
    tenant = "" if source.tenant is None else f" for tenant '{source.tenant}'"
    return f"The database{service}{tenant}"
