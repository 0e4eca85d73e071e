"""Transaction-local PostgreSQL settings: an idle timeout, and planner settings that force index scans.

SIGSTOP, a debugger or a frozen machine can suspend a process in the middle of a transaction. Its locks then last as
long as its connection, and block all relays. PostgreSQL can terminate such a session after a timeout. Other databases
have no such timeout per transaction.

PostgreSQL caches one generic plan for a frequent query, based on the statistics at that time. If they were collected
while a large transaction was filling the table, they describe an empty table.
"""

from __future__ import annotations

from typing import Any

from sqlalchemy import Select, func, select
from sqlalchemy.ext.asyncio import AsyncConnection

__all__ = ["IDLE_TIMEOUT", "INDEX_SCAN_SETTINGS", "set_idle_timeout", "set_local"]

IDLE_TIMEOUT = "5s"
DISABLED_PLANS = ("bitmapscan", "seqscan", "mergejoin", "hashjoin")
"""The alternatives to an index scan.

A generic plan does not know the bucket, assumes that it holds one row in 200, and prefers to read and sort all its
rows. That is the whole backlog if a single bucket holds it.
"""
# Up to PostgreSQL 17, disabled alternatives inflate a plan's cost enough to trigger JIT compilation, which takes 200 ms
INDEX_SCAN_SETTINGS = {"jit": "off", **{f"enable_{plan}": "off" for plan in DISABLED_PLANS}}


def set_local(**settings: str) -> Select[Any]:
    """Return a statement that applies `settings` and the idle timeout until the current transaction ends."""
    settings = {**settings, "idle_in_transaction_session_timeout": IDLE_TIMEOUT}
    return select(*[func.set_config(name, value, True) for name, value in settings.items()])


_SET_IDLE_TIMEOUT = set_local()


async def set_idle_timeout(connection: AsyncConnection) -> None:
    """Make PostgreSQL abort the current transaction after 5 idle seconds. On other databases, do nothing."""
    if connection.dialect.name == "postgresql":
        await connection.execute(_SET_IDLE_TIMEOUT)
