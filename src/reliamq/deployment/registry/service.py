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

__all__ = ["identify_service", "read_database_id", "read_service", "read_service_from", "service_name", "share_origin"]

logger = logging.getLogger("reliamq.deployment")

TIMEOUT_SECONDS = 3.0
DEFAULT_SOURCE = Settings.model_fields["source"].default


async def identify_service(databases: Databases, *, may_write: bool = True, seconds: float | None = None) -> Service:
    """Return the application's service. This raises no database error, and takes at most a few seconds.

    Args:
        databases: The application's databases.
        may_write: Whether to store an id in a database that has none yet.
        seconds: A longer timeout.

    Returns:
        The service. Its `database_id` is empty while the database or its tables are unavailable.
    """
    settings = databases.settings
    name = service_name(settings)
    if settings.database is None:
        return Service(name)

    try:
        async with asyncio.timeout(seconds or TIMEOUT_SECONDS):
            return await read_service(databases, may_write=may_write)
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
    except ArgumentError, ValueError:
        return ""
    return PurePath(url.database or "").stem if url.get_backend_name() == "sqlite" else url.database or ""


async def read_database_id(databases: Databases, *, may_write: bool = True) -> str:
    """Return `Service.database_id`, or raise the database's errors."""
    return (await read_service(databases, may_write=may_write)).database_id


async def read_service(databases: Databases, *, may_write: bool = True) -> Service:
    """Do what `identify_service` does for an application with a database, but raise its errors."""
    return await read_service_from(await databases.main_engine("the id of a service"), databases.settings, may_write)


async def read_service_from(engine: AsyncEngine, settings: Settings, may_write: bool) -> Service:
    """Combine a random number, which a copy of the database shares, with the location, which it rarely does."""
    from reliamq.database.sqlite.configuration import missing_file
    from reliamq.stores.lock_table.checkpoints import DatabaseCheckpoints
    from reliamq.stores.lock_table.location import DatabaseLocation

    name = service_name(settings)
    if missing_file(engine):  # a connection would create it
        return Service(name)

    checkpoints = DatabaseCheckpoints(engine, settings.tables)
    number = await checkpoints.read_outbox_id()
    if number is None:
        if not may_write:
            return Service(name)
        number = await checkpoints.outbox_id()

    if engine.dialect.name == "sqlite":  # containers may mount one file in different folders
        return Service(name, _database_id(number, PurePath(engine.url.database or "").name))

    location = DatabaseLocation(engine, settings.tables)
    server = await location.identify_server()
    return Service(name, _database_id(number, server), await location.moved_at(server, may_write=may_write))


def _database_id(number: int, location: str) -> str:
    return f"{number:x}-{blake2b(location.encode(), digest_size=4).hexdigest()}"
