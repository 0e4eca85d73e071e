"""Reads the records of a service from its database. Every query of a large table uses an index."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import fields
from typing import Any

from sqlalchemy import ARRAY, ColumnElement, Select, String, Table, any_, bindparam, func, select, true
from sqlalchemy.exc import DBAPIError

from reliamq.database import lacks_table, now_seconds
from reliamq.database.access import connect_for_reading
from reliamq.database.safeguards.planner import use_indexes
from reliamq.database.schema.restores import require_restored
from reliamq.history.storage.sources import Source
from reliamq.history.storage.store import StoredEvent
from reliamq.idempotency.tables import lease, placed, processed
from reliamq.outbox.table import outbox_tables
from reliamq.stores.group_table.rows import StoredGroup
from reliamq.stores.group_table.store import GroupTable
from reliamq.stores.history_access import unless_unusable
from reliamq.stores.history_tables import Evidence, history_tables
from reliamq.stores.lock_table.checkpoints import DatabaseCheckpoints
from reliamq.stores.progress_table.notices import Notice, NoticeRows

__all__ = ["SqlStore"]


class SqlStore:
    """A `RecordStore` that queries the tables."""

    def __init__(self, source: Source) -> None:
        self.missing_tables: set[str] = set()
        self._engine = source.engine
        self._groups = GroupTable(source.engine, source.tables)
        self._notices = NoticeRows(source.engine, source.tables)
        self._checkpoints = DatabaseCheckpoints(source.engine, source.tables)
        self._sent = outbox_tables(source.tables).sent
        self._history = history_tables(source.tables)
        self._tables = {Evidence.INBOX: placed(processed, source.tables), Evidence.LEASE: placed(lease, source.tables)}

    async def now(self) -> float:
        [(now,)] = await self._read(select(now_seconds()))
        return float(now)

    async def last_loss_at(self) -> float | None:
        with unless_unusable():  # the user for another service's database may not be allowed to read the lock table
            return max((await self._checkpoints.noticed_losses()).values(), default=None)
        return None

    async def groups(self) -> Sequence[StoredGroup]:
        rows = await self._groups.export(self._sent, *self._tables.values())
        if rows is None:
            self.missing_tables.add(self._history.group.name)

        await self._read(select(self._history.event.c.position).limit(1))  # shows whether the table exists
        return rows or []

    async def processed(
        self, evidence: Evidence, topic: str, group: str, message_type: str, ids: Sequence[str]
    ) -> Mapping[str, float] | None:
        table = self._tables[evidence]
        query = self._select_processed(table, topic, group, message_type)
        if self._engine.dialect.name == "postgresql" and ids:
            rows = await self._read(query, each_id=ids)
        else:
            rows = await self._read(query.where(self._among(table, ids)))
        return None if table.name in self.missing_tables else dict(rows)

    async def has_processed_any(self, topic: str, group: str, message_type: str) -> bool:
        for table in self._tables.values():
            query = self._select_processed(table, topic, group, message_type)
            if await self._read(query.order_by(table.c.message_id).limit(1)):  # the order selects the primary key
                return True
        return False

    def _select_processed(self, table: Table, topic: str, group: str, message_type: str) -> Select[Any]:
        query = select(table.c.message_id, table.c.expires_at)
        query = query.filter_by(topic=topic, group_name=group, message_type=message_type)
        return query.where(table.c.done) if "done" in table.c else query

    async def events(
        self, topic: str, group: str, ids: Sequence[str], limit: int | None = None
    ) -> Sequence[StoredEvent]:
        table = self._history.event
        columns = [table.c[field.name] for field in fields(StoredEvent)]
        query = select(*columns).filter_by(topic=topic, group_name=group).where(self._among(table, ids))
        if limit is not None:
            query = query.order_by(table.c.happened_at.desc()).limit(limit)
        return [StoredEvent(*row) for row in await self._read(query)]

    async def notices(self, prefix: str) -> Sequence[Notice] | None:
        return await self._notices.read(prefix)

    def _among(self, table: Table, ids: Sequence[str]) -> ColumnElement[bool]:
        if self._engine.dialect.name == "postgresql":  # one array, because drivers are slow to parse many parameters
            return table.c.message_id == any_(bindparam("ids", ids, ARRAY(String)))
        return table.c.message_id.in_(ids)

    async def _read(self, query: Select[Any], each_id: Sequence[str] = ()) -> Sequence[Any]:
        tables = {table.name for table in _tables_of(query)}
        if tables & self.missing_tables:
            return []

        try:
            return await self._execute(query, each_id)
        except DBAPIError as error:
            if not any(lacks_table(error, table) for table in tables):
                raise
            self.missing_tables |= tables
            return []

    async def _execute(self, query: Select[Any], each_id: Sequence[str]) -> Sequence[Any]:
        """Return the rows of a query, unless its table is being restored. With `each_id`, look up only these ids."""
        async with connect_for_reading(self._engine) as connection:
            if each_id:
                await use_indexes(connection)
            rows = (await connection.execute(_for_each(query, each_id) if each_id else query)).all()
            await connection.run_sync(require_restored, *_tables_of(query))
        return rows


def _for_each(query: Select[Any], ids: Sequence[str]) -> Select[Any]:
    """Return a PostgreSQL query that makes one lookup in the primary key for each id."""
    # With many topics, the planner underestimates a group's rows. For `= ANY`, PostgreSQL 15 then reads all of them
    wanted = func.unnest(bindparam("ids", ids, ARRAY(String))).table_valued("id", name="wanted").render_derived()
    found = query.where(query.selected_columns.message_id == wanted.c.id).limit(1).lateral("found")
    return select(found).select_from(wanted.join(found, true()))


def _tables_of(query: Select[Any]) -> Sequence[Table]:
    return [table for table in query.columns_clause_froms if isinstance(table, Table)]
