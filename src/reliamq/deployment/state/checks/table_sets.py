"""Reads the other sets of reliamq's tables in a database. Importing this module loads SQLAlchemy."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

from sqlalchemy import ColumnElement, Select, false, func, literal_column, select, text, tuple_
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import MYSQL, READING, full_name, now_seconds, permanent_errors
from reliamq.database.sqlite.configuration import missing_file
from reliamq.deployment.state.checks.rows import saga_instances
from reliamq.group_catalog.storage import read_revision
from reliamq.idempotency.tables import lease, placed, processed
from reliamq.outbox.table import outbox_tables
from reliamq.settings import TableSettings
from reliamq.settings.tables import is_prefix
from reliamq.stores.history_access import unless_unusable
from reliamq.stores.progress_table.deployment_state import DeploymentState
from reliamq.topics.groups import SAGA_PREFIX, GroupKey

__all__ = ["MAX_COUNT", "TableSet", "list_other_sets"]

MAX_COUNT = 1000
SUFFIX = "outbox_lease"

# Each returns a table's schema, its name, and whether the application's own tables are in that schema. PostgreSQL omits
# the sets that have never had a row, of which there may be thousands
POSTGRESQL_TABLES = text("""
    SELECT nspname, relname, nspname = coalesce(
        (SELECT nspname FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
            WHERE pg_class.oid = to_regclass(:own)),
        :schema, current_schema())
    FROM pg_class AS lease JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE relkind = 'r' AND relname LIKE :pattern AND has_table_privilege(lease.oid, 'SELECT') AND 0 < (
        SELECT sum(pg_relation_size(oid))
        FROM unnest(ARRAY['outbox_lease', 'outbox', 'outbox_later', 'processed']) AS suffix, pg_class
        WHERE relnamespace = lease.relnamespace
            AND relname = CAST(regexp_replace(lease.relname, 'outbox_lease$', suffix) AS name))
""")
MYSQL_TABLES = text("""
    SELECT table_schema, table_name, table_schema = coalesce(:schema, DATABASE())
    FROM information_schema.tables WHERE table_type = 'BASE TABLE' AND table_name LIKE :pattern
""")
SQLITE_TABLES = text("SELECT NULL, name, 1 FROM sqlite_master WHERE type = 'table' AND name LIKE :pattern")


@dataclass(frozen=True, slots=True)
class TableSet:
    """The tables with one prefix in one schema. A table that is missing, or may not be read, counts as empty.

    Attributes:
        engine: Leads to the schema.
        names: The prefix.
        label: Names the tables in messages.
        is_in_own_schema: Whether the application's own tables are in the same schema.
    """

    engine: AsyncEngine
    names: TableSettings
    label: str = ""
    is_in_own_schema: bool = True

    async def read_state(self) -> DeploymentState:
        with unless_unusable():
            return (await read_revision(self.engine, self.names)).state
        return DeploymentState()

    async def count_messages(self, topics: Collection[str], source: str) -> Counter[str]:
        """Count a service's messages up to `MAX_COUNT`, by their singular noun."""
        outbox = outbox_tables(self.names)
        counts = Counter[str]()
        for noun, table in (("unsent message", outbox.message), ("delayed message", outbox.later)):
            counts[noun] = await self._count(table.c.topic.in_(topics), table.c.source == source)
        return +counts

    async def count_records(self, groups: Collection[GroupKey]) -> Counter[str]:
        """Count the records of these groups' handlers, as in `count_messages`."""
        counts = Counter[str]()
        for table in (processed, lease) if groups else ():
            row = placed(table, self.names).c
            is_of_groups = tuple_(row.topic, row.group_name).in_(sorted(groups))
            counts["processed id"] += await self._count(is_of_groups, row.expires_at > now_seconds())

        if sagas := {name.removeprefix(SAGA_PREFIX) for _, name in groups if name.startswith(SAGA_PREFIX)}:
            row = saga_instances(self.names).c
            counts["open saga"] = await self._count(row.name.in_(sagas), row.is_completed == false())
        return +counts

    async def last_relayed_at(self) -> float | None:
        """Return when a relay last held a lease, 0 if none has, or None if the lease table has not been filled."""
        found: float | None = await self._read(select(func.max(outbox_tables(self.names).lease.c.until)))
        return found

    async def is_stalled(self, seconds: float) -> bool:
        """Return whether a message has been ready for this long, during which no relay has claimed any."""
        outbox = outbox_tables(self.names)
        row = outbox.message.c
        delayed = outbox.later.c
        since = now_seconds() - seconds

        if await self._count(outbox.lease.c.until > since):
            return False
        if await self._count(row.created_at < since, row.available_at < since, row.parked_at.is_(None)):
            return True
        return await self._count(delayed.due_at < since, delayed.created_at < since) > 0

    async def _count(self, *conditions: ColumnElement[bool]) -> int:
        rows: Select[Any] = select(literal_column("1")).where(*conditions).limit(MAX_COUNT)
        return await self._read(select(func.count()).select_from(rows.subquery())) or 0

    async def _read(self, query: Select[Any]) -> Any:
        with unless_unusable(), permanent_errors(self.engine.url):
            async with self.engine.execution_options(**{READING: True}).connect() as connection:
                return await connection.scalar(query)
        return None


async def list_other_sets(engine: AsyncEngine, own: TableSettings, *, in_all_schemas: bool) -> Sequence[TableSet]:
    """Return the sets with another prefix than the application's own, and optionally those in other schemas."""
    if missing_file(engine):  # a connection would create it
        return []

    table = outbox_tables(own).lease
    dialect = engine.dialect.name
    query = SQLITE_TABLES if dialect == "sqlite" else MYSQL_TABLES if dialect in MYSQL else POSTGRESQL_TABLES
    async with engine.execution_options(**{READING: True}).connect() as connection:
        schema = await connection.run_sync(lambda inner: inner.schema_for_object(table))
        parameters = {"own": await connection.run_sync(full_name, table), "schema": schema, "pattern": f"%{SUFFIX}"}
        rows = (await connection.execute(query, parameters)).all()

    sets = []
    for schema, name, is_in_own_schema in rows:
        prefix = name.removesuffix(SUFFIX)
        if is_prefix(prefix) and (prefix != own.prefix if is_in_own_schema else in_all_schemas):
            label = f"{prefix}*" if is_in_own_schema else f"{schema}.{prefix}*"
            in_schema = engine if schema is None else engine.execution_options(schema_translate_map={None: schema})
            sets.append(TableSet(in_schema, TableSettings(prefix=prefix), label, bool(is_in_own_schema)))
    return sorted(sets, key=lambda found: found.label)
