"""Keeps PostgreSQL's plans independent of its statistics.

A queue's table is often analyzed while it is empty, and a prepared statement keeps its plan when a burst arrives. For
an empty table, all plans look equally cheap. So the settings here leave only index scans, and each statement must be
written so that only one index can serve it. Any condition on a column of an index, even its last, makes it a candidate.
"""

from __future__ import annotations

from typing import Any

from sqlalchemy import ColumnElement, event, literal_column
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine
from sqlalchemy.pool import ConnectionPoolEntry

from reliamq.database.connecting.servers import IS_BEHIND_POOLER, execute_text

__all__ = ["INDEX_SCAN_SETTINGS", "SET_INDEX_SCANS", "always_use_indexes", "unindexed", "use_indexes"]

DISABLED_PLANS = ("bitmapscan", "seqscan", "sort", "mergejoin", "hashjoin")
"""The alternatives to an ordered index scan. Each may read a whole backlog to return its first rows."""
# Up to PostgreSQL 17, disabled alternatives inflate a plan's cost enough to trigger JIT compilation (200 ms).
# Not jit = off: when asyncpg looks up a type, it turns that from a local setting into a session setting
INDEX_SCAN_SETTINGS = {"jit_above_cost": "-1", **{f"enable_{plan}": "off" for plan in DISABLED_PLANS}}


def _statement(*, is_local: bool) -> str:
    calls = [f"set_config('{name}', '{value}', {is_local})" for name, value in INDEX_SCAN_SETTINGS.items()]
    return f"SELECT {', '.join(calls)}"


SET_INDEX_SCANS = _statement(is_local=True)


async def use_indexes(connection: AsyncConnection) -> None:
    """Apply the settings until the transaction ends. On other databases, do nothing."""
    if connection.dialect.name == "postgresql":
        await connection.exec_driver_sql(SET_INDEX_SCANS)


def always_use_indexes(engine: AsyncEngine) -> None:
    """Apply the settings to a new engine whose connections no code of the user's receives."""
    if engine.dialect.name != "postgresql":
        return

    @event.listens_for(engine.sync_engine, "connect")
    def apply_settings(connection: Any, entry: ConnectionPoolEntry) -> None:
        if not entry.info[IS_BEHIND_POOLER]:  # a pooler's other clients would get the settings
            execute_text(connection, _statement(is_local=False))
            connection.commit()


def unindexed(number: ColumnElement[Any]) -> ColumnElement[Any]:
    """Return the value of a numeric column as an expression that no index can serve."""
    return number + literal_column("0", number.type)
