"""Counts the rows that belong to former topics and sagas. Importing this module loads SQLAlchemy."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from functools import cache
from typing import Any

from sqlalchemy import Boolean, Column, Double, MetaData, Select, String, Table, false, func, select
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database.access import connect_for_reading
from reliamq.outbox.table import outbox_tables
from reliamq.settings import TableSettings
from reliamq.stores import Databases
from reliamq.stores.history_tables import is_unusable
from reliamq.topics.groups import SAGA_PREFIX

__all__ = ["count_rows", "read_last_steps", "saga_instances"]

Counts = Mapping[str, Counter[str]]


@cache
def saga_instances(settings: TableSettings) -> Table:
    """Return some columns of the saga table, which an application that has removed its last saga does not load."""
    return Table(
        f"{settings.prefix}saga",
        MetaData(schema=settings.schema),
        Column("name", String),
        Column("is_completed", Boolean),
        Column("updated_at", Double),
    )


async def count_rows(databases: Databases, topics: Collection[str], sagas: Collection[str]) -> tuple[Counts, Counts]:
    """Return the unsent messages of topics and the open instances of sagas, which are named by their groups."""
    outbox = outbox_tables(databases.settings.tables)
    by_topic = defaultdict[str, Counter[str]](Counter)
    by_saga = defaultdict[str, Counter[str]](Counter)

    if topics:
        for noun, table in (("outbox row", outbox.message), ("delayed message", outbox.later)):
            query = select(table.c.topic, func.count()).where(table.c.topic.in_(topics)).group_by(table.c.topic)
            for topic, count in await _query_all(databases, query):
                by_topic[topic][noun] += count

    if sagas:
        instance = saga_instances(databases.settings.tables).c
        query = select(instance.name, func.count()).where(instance.name.in_(_stored_names(sagas)))
        for name, count in await _query_all(
            databases, query.where(instance.is_completed == false()).group_by(instance.name)
        ):
            by_saga[SAGA_PREFIX + name]["open instance"] += count

    return by_topic, by_saga


async def read_last_steps(databases: Databases, sagas: Collection[str]) -> Mapping[str, float]:
    """Return the Unix time of the latest step of each saga that has instances, by the name of its group."""
    instance = saga_instances(databases.settings.tables).c
    query = select(instance.name, func.max(instance.updated_at)).where(instance.name.in_(_stored_names(sagas)))
    rows = await _query_all(databases, query.group_by(instance.name))
    return {SAGA_PREFIX + name: updated_at for name, updated_at in sorted(rows, key=lambda row: row[1])}


def _stored_names(sagas: Collection[str]) -> list[str]:
    return [name.removeprefix(SAGA_PREFIX) for name in sagas]


async def _query_all(databases: Databases, query: Select[Any, Any]) -> Sequence[Any]:
    """Return the rows from every database that has the table. The status reports a tenant that is unavailable."""

    async def run(engine: AsyncEngine) -> Sequence[Any]:
        try:
            async with connect_for_reading(engine) as connection:
                return (await connection.execute(query)).all()
        except Exception as error:
            if not is_unusable(error):
                raise
            return []

    results = await databases.for_each(run)
    return [row for rows in results.values() if not isinstance(rows, Exception) for row in rows]
