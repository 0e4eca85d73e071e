"""Transaction-local PostgreSQL settings, which always include an idle timeout.

SIGSTOP, a debugger or a frozen machine can suspend a process in the middle of a transaction. Its locks then last as
long as its connection, and block all relays. PostgreSQL can terminate such a session after a timeout. Other databases
have no such timeout per transaction.
"""

from __future__ import annotations

from typing import Any

from sqlalchemy import Select, func, select
from sqlalchemy.ext.asyncio import AsyncConnection

__all__ = ["IDLE_TIMEOUT", "set_idle_timeout", "set_local"]

IDLE_TIMEOUT = "5s"


def set_local(**settings: str) -> Select[Any]:
    """Return a statement that applies `settings` and the idle timeout until the current transaction ends."""
    settings = {**settings, "idle_in_transaction_session_timeout": IDLE_TIMEOUT}
    return select(*[func.set_config(name, value, True) for name, value in settings.items()])


_SET_IDLE_TIMEOUT = set_local()


async def set_idle_timeout(connection: AsyncConnection) -> None:
    """Make PostgreSQL abort the current transaction after 5 idle seconds. On other databases, do nothing."""
    if connection.dialect.name == "postgresql":
        await connection.execute(_SET_IDLE_TIMEOUT)
