"""Identifies the server of a database, and remembers on which one the application has last run.

`pg_upgrade` and logical replication give a database another system identifier, and so does a copy from a dump. Only
the processes tell them apart: after a move, none of them uses the former server.
"""

from __future__ import annotations

import logging
import time
from hashlib import blake2b
from math import inf
from typing import Any

from sqlalchemy import Row, select, update
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.database import now_seconds, permanent_errors
from reliamq.database.access import connect_without_transaction
from reliamq.database.transaction_settings import set_idle_timeout
from reliamq.spi import NotPermitted
from reliamq.stores.lock_table.access import LockTable

__all__ = ["DatabaseLocation", "digest_of"]

logger = logging.getLogger("reliamq.deployment")

ROW = "reliamq-location"


class DatabaseLocation(LockTable):
    """The location of a database on PostgreSQL or MySQL. Outages raise SQLAlchemy's errors, or OSError."""

    async def identify_server(self) -> str:
        """Return the database's name, and on PostgreSQL the identifier that standbys and physical snapshots share."""
        if self._engine.dialect.name != "postgresql":  # no identifier of MySQL survives a failover
            return await self._scalar("SELECT DATABASE()")

        try:
            return await self._scalar("SELECT current_database() || '/' || system_identifier FROM pg_control_system()")
        except DBAPIError as error:  # some hosted databases withhold the identifier
            if error.connection_invalidated:
                raise
            return await self._scalar("SELECT current_database()")

    async def last_used(self) -> str | None:
        """Return the digest of the recorded server, or None."""
        row = await self._read()
        return None if row is None else str(row.owner)

    async def moved_at(self, server: str, *, may_write: bool) -> float:
        """Return when the database was first used on `server` instead of another, on the monotonic clock.

        The result is -inf if no other server is known. With `may_write`, this records the server.
        """
        row = await self._read()
        if row is not None and row.owner == digest_of(server):
            return time.monotonic() - max(0.0, float(row.now - row.until)) if row.until else -inf

        if may_write:
            await self._record(digest_of(server))
        return -inf if row is None else time.monotonic()

    async def _record(self, digest: str) -> None:
        async def write(connection: AsyncConnection) -> None:
            await set_idle_timeout(connection)
            recorded = await connection.scalar(select(self._table.c.owner).filter_by(name=ROW))
            if recorded is None:
                await self._insert(connection, {"name": ROW, "token": 0, "owner": digest, "until": 0})
            elif recorded != digest:
                change = update(self._table).filter_by(name=ROW).values(owner=digest, until=now_seconds())
                await connection.execute(change)

        try:
            with permanent_errors(self._engine.url):
                await self._transact(write)
        except NotPermitted as error:  # a process that only publishes may be unable to write this table
            logger.debug("cannot record the database's server: %s", error)

    async def _read(self) -> Row[Any] | None:
        query = select(self._table, now_seconds().label("now")).where(self._table.c.name == ROW)
        async with connect_without_transaction(self._engine) as connection:
            return (await connection.execute(query)).first()

    async def _scalar(self, text: str) -> str:
        async with connect_without_transaction(self._engine) as connection:
            return str((await connection.exec_driver_sql(text)).scalar())


def digest_of(location: str) -> str:
    """Return the stored form of a server or an address."""
    return blake2b(location.encode(), digest_size=8).hexdigest()
