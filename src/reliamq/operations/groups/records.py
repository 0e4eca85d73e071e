"""Gives a group the database records and the leases of another group. Every step can be repeated."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial

from sqlalchemy import Connection, Executable, Table, and_, delete, insert, inspect, literal, select, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.app import Internals, Reliamq, databases_of
from reliamq.database import has_table, now_seconds, permanent_errors
from reliamq.database.access import connect_for_reading
from reliamq.database.conflicts import is_conflict
from reliamq.idempotency.tables import lease, placed, processed
from reliamq.idempotency.versions import retry_if
from reliamq.outbox.table import outbox_tables
from reliamq.runtime.tasks import map_in_chunks
from reliamq.settings import TableSettings
from reliamq.spi import IdempotencyStore, LeaseGrant, ProcessedId, StoreUnavailable
from reliamq.stores.group_table.store import GroupTable
from reliamq.stores.history_tables import history_tables
from reliamq.stores.leases import open_lease_store
from reliamq.stores.lock_table.checkpoints import DatabaseCheckpoints

__all__ = ["GroupRecords", "LeaseCopier", "open_lease_copier", "open_records"]

PAGE = 2000
LEASE = timedelta(seconds=5)
CONCURRENT_LEASES = 50


class GroupRecords:
    """The records of groups in all databases of an application. A missing table counts as empty."""

    def __init__(self, engines: Sequence[AsyncEngine], tables: TableSettings) -> None:
        self._engines = engines
        self._tables = tables

    async def check(self) -> None:
        """Connect to every database, so that a rename does not begin unless it can reach all."""
        for engine in self._engines:
            await _columns_of(engine, placed(processed, self._tables))

    async def checkpoints(self) -> Sequence[DatabaseCheckpoints]:
        """Return the checkpoints of each database that has the table and the permission for them."""
        readable = []
        for engine in self._engines:
            checkpoints = DatabaseCheckpoints(engine, self._tables)
            try:
                await checkpoints.read_loss()
            except Exception as error:
                if not checkpoints.is_permanent(error):
                    raise
            else:
                readable.append(checkpoints)
        return readable

    async def has_processed(self, topic: str, group: str) -> bool:
        """Return whether a group has any inbox row or lease."""
        for engine in self._engines:
            for table in (placed(processed, self._tables), placed(lease, self._tables)):
                query = select(table.c.message_id).filter_by(topic=topic, group_name=group).limit(1)
                if await _columns_of(engine, table) and await _read(engine, query):
                    return True
        return False

    async def copy_processed(self, topic: str, source: str, target: str, on_progress: Callable[[str], None]) -> None:
        """Copy the inbox rows and the completed leases. The originals stay until they expire, for a rollback."""
        copied = 0
        for engine in self._engines:
            for table in (placed(processed, self._tables), placed(lease, self._tables)):
                async for count in _copy_rows(engine, table, topic, source, target):
                    copied += count
                    on_progress(f"topic '{topic}': copied {copied} processed ids")

    async def move_history(self, topic: str, old: str, new: str, *, has_all_records: bool) -> None:
        """Give the new group the events of the old one, and its age, so that reconciliation covers older messages."""
        for engine in self._engines:
            await GroupTable(engine, self._tables).copy(topic, old, new, has_all_records=has_all_records)
            await _update_rows(engine, history_tables(self._tables).event, "group_name", topic, old, new)

    async def readdress_outbox(self, topic: str, old: str, new: str) -> None:
        """Address the pending, delayed and sent rows that are only for the old group to the new one."""
        tables = outbox_tables(self._tables)
        for engine in self._engines:
            for table in (tables.later, tables.message, tables.sent):  # in the order in which a row moves
                await _update_rows(engine, table, "only_group", topic, old, new)


@asynccontextmanager
async def open_records(app: Reliamq) -> AsyncIterator[GroupRecords]:
    """Yield the records in the application's database, or in those of all tenants."""
    settings = app.settings
    async with databases_of(app) as databases:
        tenants = await databases.tenant_names()
        await databases.start_refreshing()
        engines = [await databases.engine(tenant) for tenant in tenants]

        if databases.has_tenants and settings.database is not None:  # it has the leases of all tenants
            engines.append(await databases.main_engine("a lease"))
        yield GroupRecords(engines, settings.tables)


async def _copy_rows(engine: AsyncEngine, table: Table, topic: str, source: str, target: str) -> AsyncIterator[int]:
    """Copy the rows of a group in short transactions, and yield how many each has covered."""
    if not (names := await _columns_of(engine, table)):
        return

    row = table.c
    is_source = [row.topic == topic, row.group_name == source, *([row.done] if "done" in row else [])]
    copy = table.alias("existing")
    is_copy = and_(
        copy.c.topic == topic,
        copy.c.group_name == target,
        copy.c.message_type == row.message_type,
        copy.c.message_id == row.message_id,
    )
    columns = [literal(target) if name == "group_name" else row[name] for name in names]
    missing = select(*columns).select_from(table.outerjoin(copy, is_copy)).where(copy.c.message_id.is_(None))

    for message_type in await _read(engine, select(row.message_type).where(*is_source).distinct()):
        of_type = (*is_source, row.message_type == message_type)
        query = select(row.message_id).where(*of_type).order_by(row.message_id).limit(PAGE)
        ids = await _read(engine, query)

        while ids:
            page = missing.where(*of_type, row.message_id.between(ids[0], ids[-1]))
            statements: list[Executable] = [insert(table).from_select(names, page)]
            if "done" in row:  # the target group's own failed attempts
                unfinished = delete(table).filter_by(topic=topic, group_name=target, message_type=message_type)
                statements.insert(0, unfinished.where(row.message_id.in_(ids), ~row.done, row.until < now_seconds()))

            await _write(engine, *statements)
            yield len(ids)
            ids = await _read(engine, query.where(row.message_id > ids[-1]))


async def _update_rows(engine: AsyncEngine, table: Table, column: str, topic: str, old: str, new: str) -> None:
    """Replace a group's name in short transactions."""
    if not await _columns_of(engine, table):
        return

    position = table.c.position
    is_old = (table.c.topic == topic, table.c[column] == old)
    query = select(position).where(*is_old).order_by(position).limit(PAGE)

    positions = await _read(engine, query)
    while positions:
        await _write(engine, update(table).where(*is_old, position.in_(positions)).values({column: new}))
        positions = await _read(engine, query.where(position > positions[-1]))


async def _columns_of(engine: AsyncEngine, table: Table) -> Sequence[str]:
    """Return those columns of a table that the database has, or none if it lacks the table."""

    def read(connection: Connection) -> Sequence[str]:
        if not has_table(connection, table):
            return []
        found = inspect(connection).get_columns(table.name, connection.schema_for_object(table))
        return [column["name"] for column in found if column["name"] in table.c]

    async with connect_for_reading(engine) as connection:
        return await connection.run_sync(read)


async def _read(engine: AsyncEngine, query: Executable) -> Sequence[object]:
    async with connect_for_reading(engine) as connection:
        return (await connection.scalars(query)).all()


async def _write(engine: AsyncEngine, *statements: Executable) -> None:
    async def commit() -> None:
        async with engine.begin() as connection:
            for statement in statements:
                await connection.execute(statement)

    with permanent_errors(engine.url):
        await retry_if(lambda error: isinstance(error, IntegrityError) or is_conflict(error), commit)


class LeaseCopier:
    """Copies completed leases in a store that cannot list them, so that the caller must name the messages."""

    def __init__(self, store: IdempotencyStore, old: str, new: str, keep: timedelta) -> None:
        self._store = store
        self._old = old
        self._new = new
        self._keep = keep

    async def copy(self, topic: str, message_type: str, ids: Sequence[str]) -> Collection[str]:
        """Return those of `ids` that the old group has completed, after recording them for the new group."""
        unique = list(dict.fromkeys(ids))
        results = await map_in_chunks(partial(self._copy_one, topic, message_type), unique, CONCURRENT_LEASES)
        return {message_id for message_id, is_done in zip(unique, results, strict=True) if is_done}

    async def _copy_one(self, topic: str, message_type: str, message_id: str) -> bool:
        old = await self._store.acquire(ProcessedId(topic, self._old, message_type, message_id), lease=LEASE)
        if isinstance(old, LeaseGrant):
            await self._store.abandon(old)
            return False
        if not old.done:
            return False

        new = await self._store.acquire(ProcessedId(topic, self._new, message_type, message_id), lease=LEASE)
        if isinstance(new, LeaseGrant):
            is_recorded = await self._store.complete(new, result=old.result, keep=self._keep)
        else:
            is_recorded = new.done

        if not is_recorded:
            detail = f"another process holds a lease of group '{self._new}'; run the command again when it has expired"
            raise StoreUnavailable("the lease store", detail)
        return True


@asynccontextmanager
async def open_lease_copier(app: Reliamq, old: str, new: str) -> AsyncIterator[LeaseCopier]:
    """Yield a copier for the store in `lease_store=` or in the setting `leases`."""
    keep = app.settings.worker.processed_window
    if (store := Internals(app).lease_store) is not None:
        yield LeaseCopier(store, old, new, keep)
        return

    async with open_lease_store(app.settings) as store:
        yield LeaseCopier(store, old, new, keep)
