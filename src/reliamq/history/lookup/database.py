"""Searches one database: its outbox, and what its consumers have recorded."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from sqlalchemy import Connection, RowMapping, Select, Table, and_, func, inspect, or_, select

from reliamq.database import permanent_errors
from reliamq.database.access import connect_for_reading
from reliamq.history.context import HistoryContext
from reliamq.history.lookup.outbox import combine, outbox_queries, outbox_record
from reliamq.history.lookup.records import Criteria, Record, consumer_record, time_of
from reliamq.history.storage.indexes import missing_indexes
from reliamq.history.storage.sources import Source
from reliamq.idempotency.tables import lease, placed, processed
from reliamq.outbox.table import outbox_tables
from reliamq.parts.paging import pages_of
from reliamq.spi import NotPermitted
from reliamq.stores.group_table.store import read_groups
from reliamq.stores.history_tables import history_tables, stored_key
from reliamq.topics import Plain

__all__ = ["DatabaseSearch"]

TOPICS_PER_QUERY = 20
IDS_PER_QUERY = 200


class DatabaseSearch:
    """Searches one set of tables, once for each round of a lookup. A table that does not exist counts as empty.

    Args:
        context: The application.
        source: The tables.
        tenants: The application's tenants.
        only_tenant: The tenant to which the lookup is limited, or None.

    Attributes:
        source: The tables.
        is_truncated: Whether a query has reached its row limit.
        has_outbox: False if the database turned out to have no outbox.
        unindexed: The names of the tables that lack indexes for lookups.
        forbidden: The names of the tables that the database user may not read.
    """

    def __init__(
        self, context: HistoryContext, source: Source, tenants: Collection[str], only_tenant: str | None
    ) -> None:
        self.source = source
        self.is_truncated = False
        self.has_outbox = True
        self.unindexed: list[str] = []
        self.forbidden: list[str] = []

        self._tenants = tenants
        self._prefix_tenant = source.tenant or only_tenant
        self._outbox = outbox_tables(source.tables)
        self._history = history_tables(source.tables)
        self._readable: set[str] | None = None

        # By topic. An inbox is indexed by topic, group and type, and only then by id
        self._groups = defaultdict[str, set[str]](set)
        self._types = defaultdict[str, set[str]](set)
        for spec in context.specs:
            self._groups[spec.name].update(group.name for group in spec.groups)
        for name, topic in context.topics.items():
            self._types[name].update(["plain"] if isinstance(topic.foreign, Plain) else topic.reader.by_type)

    @property
    def topics(self) -> Collection[str]:
        """The topics of the application, and those that this database's groups consume."""
        return self._groups.keys()

    async def find(self, criteria: Criteria, limit: int) -> list[Record]:
        """Return the matching messages, at most `limit` for each query. Database errors propagate."""
        async with connect_for_reading(self.source.engine) as connection:
            return await connection.run_sync(self._find, criteria, limit)

    def _find(self, connection: Connection, criteria: Criteria, limit: int) -> list[Record]:
        if self._readable is None:
            self._inspect(connection)

        records = [
            *self._find_in_outbox(connection, criteria, limit),
            *self._find_events(connection, criteria, limit),
            *self._find_in_inbox(connection, criteria, limit),
        ]
        return criteria.filter(records)

    def _inspect(self, connection: Connection) -> None:
        outbox = self._outbox
        self._readable = set(inspect(connection).get_table_names(connection.schema_for_object(outbox.message)))
        self.has_outbox = outbox.message.name in self._readable

        for table in (outbox.sent, outbox.later):
            if table.name in self._readable and missing_indexes(connection, outbox, table):
                self.unindexed.append(table.name)

        if self._history.group.name in self._readable:
            with self._unless_forbidden(connection, self._history.group):
                for (topic, name), group in read_groups(connection, self.source.tables).by_key.items():
                    self._groups[topic].add(name)
                    self._types[topic].update(group.handlers)

    def _read(self, connection: Connection, table: Table, query: Select[Any], limit: int) -> Sequence[RowMapping]:
        """Return the rows of a query, or none if its table is missing or forbidden."""
        if self._readable is None or table.name not in self._readable or table.name in self.forbidden:
            return ()

        rows: Sequence[RowMapping] = ()
        with self._unless_forbidden(connection, table):
            rows = connection.execute(query.limit(limit + 1)).mappings().all()

        self.is_truncated |= len(rows) > limit
        return rows[:limit]

    @contextmanager
    def _unless_forbidden(self, connection: Connection, table: Table) -> Iterator[None]:
        try:
            with permanent_errors(connection.engine.url):
                yield
        except NotPermitted:  # the grants may predate the table
            connection.rollback()
            self.forbidden.append(table.name)

    def _find_in_outbox(self, connection: Connection, criteria: Criteria, limit: int) -> Iterator[Record]:
        # In the order in which rows move, so that a row that moves meanwhile is still found
        for table in (self._outbox.later, self._outbox.message, self._outbox.sent):
            for query in outbox_queries(table, criteria, self.source.tenant, connection.dialect.name):
                for row in self._read(connection, table, query, limit):
                    yield outbox_record(row, self.source, self._tenants)

    def _find_events(self, connection: Connection, criteria: Criteria, limit: int) -> Iterator[Record]:
        table = self._history.event
        event = table.c
        keys = {stored_key(key): key for key in criteria.keys_for(self._prefix_tenant)}
        searches = (
            (event.message_id, criteria.ids_for(self._prefix_tenant)),
            (event.message_key, keys),
            (event.correlation_id, [text for text in criteria.correlation_ids if text.isprintable()]),
        )

        names = ("topic", "message_id", "message_type", "message_key", "correlation_id", "causation_id")
        columns = [event[name] for name in names]
        first_at = func.min(event.happened_at).label("first_at")
        messages = select(*columns, first_at).group_by(*columns).order_by(first_at.desc())

        conditions = [
            column.in_(page) for column, values in searches for page in pages_of(sorted(values), IDS_PER_QUERY)
        ]
        for condition in combine(conditions, connection.dialect.name):
            for row in self._read(connection, table, messages.where(condition), limit):
                stored = row["message_key"]
                yield consumer_record(
                    row["topic"],
                    row["message_id"],
                    row["message_type"],
                    self._tenant_of(row["message_id"]),
                    key=None if stored is None else keys.get(stored, stored.encode()),
                    correlation_id=row["correlation_id"],
                    causation_id=row["causation_id"],
                    seen_at=time_of(row["first_at"]),
                )

    def _find_in_inbox(self, connection: Connection, criteria: Criteria, limit: int) -> Iterator[Record]:
        for table in (placed(processed, self.source.tables), placed(lease, self.source.tables)):
            for query in self._inbox_queries(table, sorted(criteria.ids_for(self._prefix_tenant))):
                for row in self._read(connection, table, query, limit):
                    message_id = row["message_id"]
                    yield consumer_record(row["topic"], message_id, row["message_type"], self._tenant_of(message_id))

    def _inbox_queries(self, table: Table, ids: Sequence[str]) -> Iterator[Select[Any]]:
        row = table.c
        messages = select(row.topic, row.message_type, row.message_id).distinct()
        topics = [topic for topic, groups in self._groups.items() if groups and self._types[topic]]

        for some_topics in pages_of(topics, TOPICS_PER_QUERY):
            for some_ids in pages_of(ids, IDS_PER_QUERY):
                # Each alternative names the whole primary key, so that every database looks it up there
                alternatives = [
                    and_(
                        row.topic == topic,
                        row.group_name.in_(self._groups[topic]),
                        row.message_type.in_(self._types[topic]),
                        row.message_id.in_(some_ids),
                    )
                    for topic in some_topics
                ]
                yield messages.where(or_(*alternatives))

    def _tenant_of(self, broker_id: str) -> str | None:
        prefix, separator, _ = broker_id.partition("/")
        return self.source.tenant or (prefix if separator and prefix in self._tenants else None)
