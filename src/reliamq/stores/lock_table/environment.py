"""Stores the environment of a database, and where the database was when it was marked."""

from __future__ import annotations

import os
from typing import NamedTuple

from sqlalchemy import URL, delete, select
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import now_seconds, permanent_errors
from reliamq.database.access import connect_for_reading, connect_without_transaction
from reliamq.database.schema.environment_mark import MARK_ROW, check_engine_once, has_passed, read_mark
from reliamq.database.sqlite.configuration import missing_file
from reliamq.database.urls import shown
from reliamq.runtime.environment import require_environment
from reliamq.settings import Settings
from reliamq.stores.lock_table.location import DatabaseLocation, digest_of

__all__ = ["DatabaseMark", "Location", "address_of"]

LOCATION_ROW = f"{MARK_ROW}/location"


class Location(NamedTuple):
    """Where a database is, as digests.

    Attributes:
        server: The database's name with its server's identifier, which standbys and physical snapshots share.
        address: See `address_of`.
    """

    server: str
    address: str


class DatabaseMark(DatabaseLocation):
    """The mark of a database, or of one tenant's tables. Outages raise SQLAlchemy's errors, or OSError.

    Attributes:
        engine: The database.
        label: Names it in messages.
    """

    def __init__(self, engine: AsyncEngine, settings: Settings) -> None:
        super().__init__(engine, settings.tables)
        self._settings = settings
        self._is_mark = self._table.c.name.in_([MARK_ROW, LOCATION_ROW])

        schema = (engine.get_execution_options().get("schema_translate_map") or {}).get(None)
        self.engine = engine
        self.label = shown(engine.url) + ("" if schema is None else f", schema {schema}")

    async def read(self) -> str | None:
        """Return the name of the environment, or None. This creates nothing."""
        if missing_file(self._engine):
            return None

        async with connect_for_reading(self._engine, autocommit=True) as connection:
            return await connection.run_sync(read_mark, self._settings.tables, self._settings.environment)

    async def check(self) -> None:
        """Raise WrongEnvironment if the database belongs to another environment."""
        require_environment(self._settings.environment, await self.read(), self.label)

    async def check_once(self) -> None:
        """Do what `check` does, unless the engine has passed before."""
        settings = self._settings
        if has_passed(self._engine.sync_engine, settings.tables, settings.environment) or missing_file(self._engine):
            return

        async with connect_without_transaction(self._engine) as connection:
            await connection.run_sync(check_engine_once, settings.tables, settings.environment)

    async def write(self, name: str) -> None:
        """Replace the mark, and record the present location."""
        owners = {MARK_ROW: name, LOCATION_ROW: " ".join(await self.locate())}
        rows = [{"name": row, "token": 0, "owner": owner, "until": now_seconds()} for row, owner in owners.items()]

        async def replace(connection: AsyncConnection) -> None:
            await connection.execute(delete(self._table).where(self._is_mark))
            await self._insert(connection, *rows)

        with self._reporting_outages(), permanent_errors(self._engine.url):
            await self._transact(replace)

    async def remove(self) -> None:
        """Delete the mark."""
        with permanent_errors(self._engine.url):
            await self._change(delete(self._table).where(self._is_mark))

    async def delete_other_rows(self, connection: AsyncConnection) -> None:
        """Empty the lock table, except for the mark."""
        await connection.execute(delete(self._table).where(~self._is_mark))

    async def recorded_location(self) -> Location | None:
        """Return where a marked database was at that time."""
        async with connect_without_transaction(self._engine) as connection:
            stored = await connection.scalar(select(self._table.c.owner).where(self._table.c.name == LOCATION_ROW))
        return None if stored is None else Location(*stored.split()[:2])

    async def locate(self) -> Location:
        """Return where the database is now."""
        address = address_of(self._engine.url)
        server = address if self._engine.dialect.name == "sqlite" else await self.identify_server()
        return Location(digest_of(server), digest_of(address))


def address_of(url: URL) -> str:
    """Return `HOST[:PORT]/DATABASE`, or the absolute path of a SQLite file."""
    if url.get_backend_name() == "sqlite":
        return os.path.realpath(url.database or "")

    query = url.normalized_query
    host = ",".join(query.get("unix_socket") or query.get("host") or [url.host or ""])
    port = ",".join(query.get("port", ())) or url.port
    server = f"{host}:{port}" if port else host
    return f"{server}/{url.database or ''}"
