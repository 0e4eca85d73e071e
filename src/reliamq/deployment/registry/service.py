"""Determines the service that a process belongs to."""

from __future__ import annotations

import asyncio
import logging
from hashlib import blake2b
from pathlib import PurePath
from typing import TYPE_CHECKING

from reliamq.deployment.registry.entries import Service
from reliamq.runtime.errors import summarize_error
from reliamq.settings import Settings
from reliamq.stores import Databases

if TYPE_CHECKING:  # an application without a database starts faster without SQLAlchemy
    from sqlalchemy.ext.asyncio import AsyncEngine

__all__ = ["identify_service", "read_database_id", "service_name", "share_origin"]

logger = logging.getLogger("reliamq.deployment")

TIMEOUT_SECONDS = 3.0
DEFAULT_SOURCE = Settings.model_fields["source"].default
LOCATION_QUERIES = {
    # Physical replicas share the system identifier, and a cluster that was loaded from a dump has its own
    "postgresql": "SELECT current_database() || '/' || system_identifier FROM pg_control_system()",
    "mysql": "SELECT DATABASE()",
    "mariadb": "SELECT DATABASE()",
}


async def identify_service(databases: Databases, *, may_write: bool = True) -> Service:
    """Return the application's service. This raises no database error, and takes at most a few seconds.

    Args:
        databases: The application's databases.
        may_write: Whether to store an id in a database that has none yet.

    Returns:
        The service. Its `database_id` is empty while the database or its tables are unavailable.
    """
    settings = databases.settings
    name = service_name(settings)
    if settings.database is None:
        return Service(name)

    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            return Service(name, await read_database_id(databases, may_write=may_write))
    except Exception as error:  # whatever needs the database reports its outage
        logger.debug("cannot identify the database: %s", summarize_error(error))
        return Service(name)


def service_name(settings: Settings) -> str:
    """Return the setting `source`, or by default the name of the database or of the application's module."""
    if settings.source != DEFAULT_SOURCE:
        return settings.source
    return _database_name(settings) or (settings.app or "").partition(":")[0] or settings.source


def share_origin(database_id: str, other_id: str) -> bool:
    """Return whether two ids belong to the same database, or to copies of one."""
    return database_id.partition("-")[0] == other_id.partition("-")[0]


def _database_name(settings: Settings) -> str:
    if settings.database is None:
        return ""

    from sqlalchemy import make_url
    from sqlalchemy.exc import ArgumentError

    try:
        url = make_url(settings.database)
    except (ArgumentError, ValueError):
        return ""
    return PurePath(url.database or "").stem if url.get_backend_name() == "sqlite" else url.database or ""


async def read_database_id(databases: Databases, *, may_write: bool = True) -> str:
    """Combine a random number, which a copy of the database shares, with the location, which it rarely does."""
    from reliamq.database.sqlite import missing_file
    from reliamq.stores.lock_table.checkpoints import DatabaseCheckpoints

    engine = await databases.main_engine("the id of a service")
    if missing_file(engine):  # a connection would create it
        return ""

    checkpoints = DatabaseCheckpoints(engine, databases.settings.tables)
    number = await checkpoints.read_outbox_id()
    if number is None:
        if not may_write:
            return ""
        number = await checkpoints.outbox_id()

    location = await _read_location(engine)
    return f"{number:x}-{blake2b(location.encode(), digest_size=4).hexdigest()}"


async def _read_location(engine: AsyncEngine) -> str:
    from sqlalchemy import text
    from sqlalchemy.exc import DBAPIError

    if (query := LOCATION_QUERIES.get(engine.dialect.name)) is None:
        return PurePath(engine.url.database or "").name  # containers may mount one file in different folders

    try:
        async with engine.connect() as connection:
            return str(await connection.scalar(text(query)))
    except DBAPIError as error:
        if error.connection_invalidated or engine.dialect.name != "postgresql":
            raise

    async with engine.connect() as connection:  # some hosted databases withhold the system identifier
        return str(await connection.scalar(text("SELECT current_database()")))
