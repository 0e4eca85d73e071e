"""The advisory locks in PostgreSQL, of which each active relay holds one.

The server frees the lock of a killed process at once, and that of a frozen or unreachable one when its session has been
idle for a few seconds. Unlike a row with a lease, this writes nothing, and is not affected by a restore.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha256

from sqlalchemy import BigInteger, ColumnElement, Double, Select, case, cast, column, func, literal, select, table
from sqlalchemy.dialects.postgresql import OID
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import name_of
from reliamq.database.autocommit import Autocommit
from reliamq.database.connecting.servers import IS_BEHIND_POOLER
from reliamq.outbox.table import outbox_tables
from reliamq.runtime.priority import low_priority
from reliamq.runtime.tasks import run_shielded
from reliamq.settings import TableSettings

__all__ = ["ACTIVE_RELAYS", "BehindPooler", "RelayLocks"]

ACTIVE_RELAYS = 2
SESSION_TIMEOUT = "4s"
SESSION_NAME = "reliamq active relay"


class BehindPooler(Exception):
    """The database is behind a pooler, whose clients may share their sessions."""


class RelayLocks:
    """One relay's view of the locks. Its methods raise database errors, after which the caller must `release`.

    Args:
        shared: The engine on which the locks are counted.
        own: An engine that is connected only while this relay holds a lock.
        tables: The prefix and schema of the outbox.
        deployment: Only relays with the same value compete for the same locks.

    Attributes:
        has_peers: Whether this relay has ever seen another one hold a lock.
    """

    def __init__(self, shared: AsyncEngine, own: AsyncEngine, tables: TableSettings, deployment: str) -> None:
        self._shared = shared
        self._reader = Autocommit(shared)
        self._own = own.execution_options(isolation_level="AUTOCOMMIT")
        self._connection: AsyncConnection | None = None
        self._is_direct = False
        self.has_peers = False

        # With the table's id, because the same name is another outbox for a role with another search path
        table_id = cast(cast(func.to_regclass(name_of(outbox_tables(tables).message)), OID), BigInteger)
        names = [f"{number}/{deployment}" for number in range(ACTIVE_RELAYS)]
        digests = [int.from_bytes(sha256(name.encode()).digest()[:7]) for name in names]
        keys = [literal(digest, BigInteger) + func.coalesce(table_id, 0) for digest in digests]

        self._are_free = select(*[func.pg_try_advisory_xact_lock_shared(key) for key in keys])
        self._oldest_holder = _age_of_oldest_holder(keys)
        self._take_first = select(
            case(*[(func.pg_try_advisory_lock(key), True) for key in keys], else_=False),
            func.set_config("idle_session_timeout", SESSION_TIMEOUT, False),
            func.set_config("application_name", SESSION_NAME, False),
        )

    @property
    def is_held(self) -> bool:
        """Whether this relay had a lock at its last statement."""
        return self._connection is not None

    async def count_free(self) -> int:
        """Return the number of free locks. Raises BehindPooler."""
        with low_priority():
            if not self._is_direct:
                async with self._shared.connect() as connection:
                    if connection.info[IS_BEHIND_POOLER]:
                        raise BehindPooler("the database is behind a pooler")
                self._is_direct = True

            async with self._reader.connect() as reader:
                return self._count((await reader.execute(self._are_free)).one())

    def _count(self, are_free: Sequence[bool]) -> int:
        self.has_peers |= not all(are_free)
        return sum(are_free)

    async def longest_held_seconds(self) -> float | None:
        """Return how long the oldest active relay has held its lock, or None if all locks are free."""
        async with self._reader.connect() as reader:
            seconds: float | None = await reader.scalar(self._oldest_holder)
        return seconds

    async def take(self) -> None:
        """Take a lock, unless other relays were faster."""
        self._connection = await self._own.connect()
        if not await self._connection.scalar(self._take_first):
            await self.release()

    async def renew(self) -> None:
        """Keep the server from ending the session that holds the lock."""
        if self._connection is not None:
            self._count((await self._connection.execute(self._are_free)).one())  # its own lock counts as free

    async def unlock(self) -> None:
        """Like `release`, but wait until the lock is free."""
        if self._connection is not None:
            await self._connection.execute(select(func.pg_advisory_unlock_all()))
        await self.release()

    async def release(self) -> None:
        """Free this relay's lock, if it has one, by closing the connection."""
        if (connection := self._connection) is not None:
            self._connection = None
            await run_shielded(_disconnect(connection))


def _age_of_oldest_holder(keys: Sequence[ColumnElement[int]]) -> Select[float]:
    lock = table("pg_locks", *map(column, ("locktype", "classid", "objid", "mode", "pid")))
    session = table("pg_stat_activity", *map(column, ("pid", "datname", "backend_start")))

    key = cast(lock.c.classid, BigInteger) * 2**32 + cast(lock.c.objid, BigInteger)
    started_at = func.coalesce(session.c.backend_start, func.pg_postmaster_start_time())  # hidden for another role
    return (
        select(cast(func.extract("epoch", func.clock_timestamp() - func.min(started_at)), Double))
        .join_from(lock, session, lock.c.pid == session.c.pid)
        .where(lock.c.locktype == "advisory", lock.c.mode == "ExclusiveLock", key.in_(keys))
        .where(session.c.datname == func.current_database())
    )


async def _disconnect(connection: AsyncConnection) -> None:
    await connection.invalidate()
    await connection.close()
