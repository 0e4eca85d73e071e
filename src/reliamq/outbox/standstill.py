"""Ends transactions whose process has stopped, because all relays would wait for their locks (PostgreSQL).

SIGSTOP, a debugger or a frozen machine can stop a process in the middle of a transaction.  Its locks then last as long
as its connection.  PostgreSQL can end the session after a while; other databases cannot do so for one transaction.
"""

from __future__ import annotations

from typing import Any

from sqlalchemy import Select, func, select
from sqlalchemy.ext.asyncio import AsyncConnection

__all__ = ["end_if_it_stands_still", "settings_of"]

STANDSTILL = "5s"


def settings_of(**settings: str) -> Select[Any]:
    """Return a statement that sets PostgreSQL's `settings` until the current transaction ends.

    It also makes PostgreSQL end the transaction if 5 seconds pass without a statement.
    """
    chosen = {**settings, "idle_in_transaction_session_timeout": STANDSTILL}
    return select(*[func.set_config(name, value, True) for name, value in chosen.items()])


async def end_if_it_stands_still(connection: AsyncConnection) -> None:
    """Make PostgreSQL end the current transaction if 5 seconds pass without a statement."""
    if connection.dialect.name == "postgresql":
        await connection.execute(_NOTHING_ELSE)


_NOTHING_ELSE = settings_of()
