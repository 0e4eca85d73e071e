"""Reads and advances the sequence of an outbox, or its auto-increment counter, on each database."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Any
from uuid import uuid4

from sqlalchemy import ColumnElement, Table, case, cast, column, func, insert, select, table
from sqlalchemy.dialects.postgresql import REGCLASS
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.database import MYSQL, full_name, lacks_table, name_of
from reliamq.database.transaction_settings import set_local
from reliamq.outbox.positions import remove
from reliamq.outbox.table import OutboxTables, columns_of
from reliamq.spi import Message

__all__ = ["advance_sequence", "block_producers", "last_value_on_postgresql", "read_counter"]

MAX_NEXTVAL_CALLS = 1_000_000
"""Producers wait for these calls, which take less than a second."""
AUTO_INCREMENT = re.compile(r"^\).*? AUTO_INCREMENT=(\d+)", re.MULTILINE)


def last_value_on_postgresql(outbox: Table) -> ColumnElement[Any]:
    """Return an expression for the last position that was assigned. It is NULL if the user may not read that."""
    sequence = _sequence_of(outbox)
    # A sequence has no last value between a restart and its next use
    last_value = func.coalesce(func.pg_sequence_last_value(sequence), func.nextval(sequence))
    return case((func.has_sequence_privilege(sequence, "USAGE"), last_value))


async def read_counter(connection: AsyncConnection, outbox: Table) -> int | None:
    """Return the last position that MySQL, MariaDB or SQLite has assigned, or None if it does not show that."""
    if connection.dialect.name in MYSQL:  # `information_schema` caches the counter for a day
        result = await connection.exec_driver_sql(f"SHOW CREATE TABLE {await connection.run_sync(full_name, outbox)}")
        match = AUTO_INCREMENT.search(result.scalars(1).one())
        return None if match is None else int(match[1]) - 1

    counters = table("sqlite_sequence", column("name"), column("seq"), schema=outbox.schema)
    try:
        position: int | None = await connection.scalar(select(counters.c.seq).where(counters.c.name == outbox.name))
    except DBAPIError as error:
        if not lacks_table(error, counters.name):  # no table was created with AUTOINCREMENT
            raise
        return None
    return position


async def block_producers(connection: AsyncConnection, tables: OutboxTables) -> None:
    """Wait for the transactions that have added a keyed message, and block further ones until this transaction ends."""
    if connection.dialect.name == "postgresql":
        await connection.execute(set_local(lock_timeout="2s"))  # producers queue behind a waiting lock
        name = await connection.run_sync(full_name, tables.message)
        await connection.exec_driver_sql(f"LOCK TABLE {name} IN EXCLUSIVE MODE")
    elif connection.dialect.name in MYSQL:
        slot = tables.key_lock.c.slot
        await connection.execute(select(slot).order_by(slot).with_for_update())


async def advance_sequence(connection: AsyncConnection, outbox: Table, current: int, target: int) -> bool:
    """Make all later positions exceed `target`, which must be unused. Return False if that takes a further call."""
    if connection.dialect.name != "postgresql":  # unlike ALTER TABLE, this needs no further permission
        placeholder = Message("", b"", uuid4().hex, "", "", datetime.now(UTC))
        await connection.execute(insert(outbox).values(position=target, **columns_of(placeholder)))
        await remove(connection, outbox, [target])
        return True

    sequence = _sequence_of(outbox)
    if await connection.scalar(select(func.has_sequence_privilege(sequence, "UPDATE"))):
        await connection.execute(select(func.setval(sequence, target)))
        return True

    # A step that ended just below the target would leave producers among the positions of pending rows
    distance = target - current
    calls = distance if distance < 2 * MAX_NEXTVAL_CALLS else MAX_NEXTVAL_CALLS
    values = select(func.nextval(select(sequence).scalar_subquery()).label("value"), func.generate_series(1, calls))
    reached = await connection.scalar(select(func.max(values.subquery().c.value)))
    return bool(reached >= target)


def _sequence_of(outbox: Table) -> ColumnElement[str]:
    return cast(func.pg_get_serial_sequence(name_of(outbox), "position"), REGCLASS)
