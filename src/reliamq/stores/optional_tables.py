"""Tables that an application can start and run without, because its database user may not be allowed to create them."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from itertools import groupby

from sqlalchemy import URL, Table
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import create_alone, create_missing_tables, permanent_errors
from reliamq.database.urls import shown
from reliamq.runtime.errors import summarize_error
from reliamq.spi import ConfigurationError, NotPermitted

__all__ = ["OPTIONAL_FOR", "create_feature_tables", "create_optional_tables", "is_optional", "log_unavailable"]

logger = logging.getLogger("reliamq.database")

OPTIONAL_FOR = "reliamq_optional_for"
"""The key in `Table.info` that makes a table optional. Its value names the feature that needs the table."""

_logged: set[tuple[str, URL]] = set()


def is_optional(table: Table) -> bool:
    """Return whether an application can run without this table."""
    return OPTIONAL_FOR in table.info


async def create_optional_tables(engine: AsyncEngine, tables: Sequence[Table]) -> None:
    """Create those of the tables that are missing. Unless the connection is lost, a failure is only logged."""
    for feature in dict.fromkeys(table.info[OPTIONAL_FOR] for table in tables):
        needed = [table for table in tables if table.info[OPTIONAL_FOR] == feature]
        try:
            await create_feature_tables(engine, needed)
        except (ConfigurationError, NotPermitted, DBAPIError) as error:
            if isinstance(error, DBAPIError) and error.connection_invalidated:
                raise
            log_unavailable(feature, engine.url, error)


def log_unavailable(feature: str, url: URL, error: Exception) -> None:
    """Log that a feature cannot use its tables: once per process and database, however many tenants share it."""
    if (feature, url) in _logged:
        return

    _logged.add((feature, url))
    is_denied = isinstance(error, NotPermitted)  # expected after an upgrade, until the migration has run
    logger.log(
        logging.INFO if is_denied else logging.WARNING,
        "%s is unavailable in %s until a migration adds its tables and this user may write to them: %s",
        feature,
        shown(url),
        error.right if isinstance(error, NotPermitted) else summarize_error(error),
    )


async def create_feature_tables(engine: AsyncEngine, tables: Sequence[Table]) -> None:
    """Create those of the tables that are missing, in one transaction."""
    with permanent_errors(engine.url):
        async with engine.begin() as connection:
            await connection.run_sync(create_alone)
            for metadata, its_tables in groupby(tables, key=lambda table: table.metadata):
                await connection.run_sync(create_missing_tables, metadata, list(its_tables))
