"""Lets reliamq's own engines connect as the application's does, for a database that only a cloud connector reaches.

This applies to a URL that has only a scheme, such as `postgresql+asyncpg://`, as the application's engine has then.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from sqlalchemy import Dialect, Engine

from reliamq.database.urls import KEEPS_SESSIONS
from reliamq.runtime.errors import summarize_error
from reliamq.spi import ConfigurationError

__all__ = ["connect_like", "has_connector", "open_with_connector"]

ONLY_SCHEME = re.compile(rf"[\w+]+://(\?{KEEPS_SESSIONS}=[^&]*)?")
NO_SERVER = (
    "the setting 'database' ({url}) names no server, so reliamq connects through the async engine in use_sessions, but "
    "that is not an engine of {driver}; set 'database' to a complete URL, such as that of the vendor's local proxy"
)

_engines: dict[str, Callable[[], Engine | None]] = {}


def connect_like(url: str, get_engine: Callable[[], Engine | None]) -> None:
    """Open the connections for a URL as an async engine does, if the URL has only a scheme."""
    if ONLY_SCHEME.fullmatch(url) and not url.startswith("sqlite"):
        _engines[url] = get_engine


def has_connector(url: str) -> bool:
    """Return whether `connect_like` applies to a URL."""
    return url in _engines


def open_with_connector(url: str, dialect: Dialect) -> Any:
    """Return a new DB-API connection for one of reliamq's engines. A failure of the connector counts as an outage."""
    engine = _engines[url]()
    if engine is None or not dialect.is_async or engine.dialect.driver != dialect.driver:
        driver = dialect.driver if dialect.is_async else f"synchronous {dialect.driver}"
        raise ConfigurationError(NO_SERVER.format(url=url, driver=driver))

    # From an empty pool, because the application's may be exhausted, or belong to another event loop
    try:
        pooled = engine.pool.recreate().connect()
    except dialect.loaded_dbapi.Error:
        raise
    except Exception as error:  # such as a failed request to the vendor's API
        raise ConnectionError(f"the application's engine cannot connect: {summarize_error(error)}") from error

    connection: Any = pooled.dbapi_connection
    pooled.detach()

    try:
        connection.commit()  # the application's listeners may have run statements
        if dialect.name == "postgresql":  # the driver remembers the level that the application has chosen
            dialect.set_isolation_level(connection, "READ COMMITTED")
    except BaseException:
        dialect.do_terminate(connection)
        raise
    return connection
