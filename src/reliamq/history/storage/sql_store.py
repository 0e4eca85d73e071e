"""Reads the records of a service from its database. Every query of a large table uses an index."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import fields
from functools import lru_cache
from typing import Any

from sqlalchemy import ARRAY, ColumnElement, Select, String, Table, any_, bindparam, func, select, true
from sqlalchemy.exc import DBAPIError

from reliamq.database import lacks_table, now_seconds, permanent_errors
from reliamq.database.access import connect_for_reading
from reliamq.database.autocommit import Autocommit
from reliamq.database.safeguards.planner import use_indexes
from reliamq.database.schema.restores import has_key, quoted_name, require_restored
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
        self._autocommit = Autocommit(source.engine) if source.engine.dialect.name == "postgresql" else None
        self._usable_tables: dict[Table, str] = {}  # with their names; `Autocommit` closes a connection after an error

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
        parameters = {"topic": topic, "group": group, "type": message_type}
        if self._engine.dialect.name == "postgresql":
            rows = await self._look_up(_select_each_id(table), table, {**parameters, "ids": list(ids)})
        else:
            rows = await self._read(_select_processed(table).where(self._among(table, ids)), parameters)
        return None if table.name in self.missing_tables else dict(rows)

    async def has_processed_any(self, topic: str, group: str, message_type: str) -> bool:
        for table in self._tables.values():
            if await self._look_up(_select_first(table), table, {"topic": topic, "group": group, "type": message_type}):
                return True
        return False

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

    async def _look_up(self, query: Select[Any], table: Table, parameters: Mapping[str, Any]) -> Sequence[Any]:
        """Like `_read`, for a constant query that runs for each group. It takes one round trip instead of five."""
        name = self._usable_tables.get(table)
        if self._autocommit is not None and name is not None:
            with permanent_errors(self._engine.url), self._noting_missing([table]):
                async with self._autocommit.connect() as connection:
                    rows = await connection.execute(_with_key_check(query), {**parameters, "table": name})
                if all(is_restored for is_restored, *_ in rows):
                    return [tuple(values) for _, *values in rows if values[0] is not None]
            del self._usable_tables[table]

        return await self._read(query, parameters, table)

    async def _read(
        self, query: Select[Any], parameters: Mapping[str, Any] | None = None, looked_up: Table | None = None
    ) -> Sequence[Any]:
        """Return the rows of a query, unless its table is being restored. `looked_up` is the table of `_look_up`."""
        tables = _tables_of(query) if looked_up is None else [looked_up]
        if self.missing_tables.isdisjoint(table.name for table in tables):
            with self._noting_missing(tables):
                async with connect_for_reading(self._engine) as connection:
                    if looked_up is not None:
                        await use_indexes(connection)
                    rows = (await connection.execute(query, parameters)).all()
                    await connection.run_sync(require_restored, *tables)
                    if looked_up is not None:
                        self._usable_tables[looked_up] = await connection.run_sync(quoted_name, looked_up)
                return rows
        return []

    @contextmanager
    def _noting_missing(self, tables: Sequence[Table]) -> Iterator[None]:
        """End the block without an error if one of the tables is missing."""
        try:
            yield
        except DBAPIError as error:
            if not any(lacks_table(error, table.name) for table in tables):
                raise
            self.missing_tables.update(table.name for table in tables)


def _select_processed(table: Table) -> Select[Any]:
    query = select(table.c.message_id, table.c.expires_at)
    query = query.filter_by(topic=bindparam("topic"), group_name=bindparam("group"), message_type=bindparam("type"))
    return query.where(table.c.done) if "done" in table.c else query


@lru_cache(maxsize=64)
def _select_first(table: Table) -> Select[Any]:
    return _select_processed(table).order_by(table.c.message_id).limit(1)  # the order selects the primary key


@lru_cache(maxsize=64)
def _select_each_id(table: Table) -> Select[Any]:
    """Return a PostgreSQL query that makes one lookup in the primary key for each of `ids`."""
    # With many topics, the planner underestimates a group's rows. For `= ANY`, PostgreSQL 15 then reads all of them
    ids = bindparam("ids", type_=ARRAY(String))
    wanted = func.unnest(ids).table_valued("id", name="wanted").render_derived()
    found = _select_processed(table).where(table.c.message_id == wanted.c.id).limit(1).lateral("found")
    return select(found).select_from(wanted.join(found, true()))


@lru_cache(maxsize=128)
def _with_key_check(query: Select[Any]) -> Select[Any]:
    """Precede each row with whether `table` has its primary key. An empty result becomes one row of NULLs."""
    check = select(has_key(bindparam("table", type_=String)).label("has_key")).subquery("restore")
    rows = query.subquery("result")
    return select(check, rows).select_from(check.outerjoin(rows, true()))


def _tables_of(query: Select[Any]) -> Sequence[Table]:
    return [table for table in query.columns_clause_froms if isinstance(table, Table)]
