"""Connects to PostgreSQL: finds the primary in a host list, and makes the server detect a lost client.

`asyncpg_stream` is reliamq's only use of a private name of asyncpg.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlencode

__all__ = ["SESSION_SETTINGS", "asyncpg_stream", "connect_to_postgresql", "failover_options", "libpq_options"]

SECONDS_PER_HOST = 5
"""The connect timeout for each host of a list, after which the next host is tried."""
SECONDS_FOR_ONE_HOST = 30

SESSION_SETTINGS = """
    SELECT set_config(name, most::text, false)
    FROM (VALUES
        ('tcp_keepalives_idle', 10),
        ('tcp_keepalives_interval', 5),
        ('tcp_keepalives_count', 2),
        ('tcp_user_timeout', 20000)
    ) AS limits (name, most)
    WHERE current_setting(name, true)::integer NOT BETWEEN 1 AND most
    UNION ALL
    SELECT set_config('client_min_messages', 'warning', false)
    WHERE current_setting('client_min_messages') = 'error'
"""
"""Makes the server end a session whose client has been unreachable for 20 seconds.

Until the session ends, its transaction keeps its locks, by default for more than two hours. Shorter timeouts are left
unchanged. The statement also enables warnings, because a warning reports a commit that may not be replicated.

Never send it to a pooler, not even with a false condition: RDS Proxy pins a session for the text of a statement.
"""


def failover_options(host: str | None) -> dict[str, Any]:
    """Return the defaults with which libpq finds the primary. Empty unless `host` is a list, such as `a,b`."""
    if "," not in (host or ""):
        return {}
    return _unless_in_environment(target_session_attrs="read-write", connect_timeout=SECONDS_PER_HOST)


def _unless_in_environment(**defaults: Any) -> dict[str, Any]:
    """Omit the defaults that an environment variable such as `PGCONNECT_TIMEOUT` overrides."""
    variables = {"target_session_attrs": "PGTARGETSESSIONATTRS", "connect_timeout": "PGCONNECT_TIMEOUT"}
    return {name: value for name, value in defaults.items() if variables[name] not in os.environ}


def libpq_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of a psycopg connection together with reliamq's defaults."""
    return {
        "client_encoding": "utf8",  # otherwise psycopg returns bytes from a SQL_ASCII database
        **_unless_in_environment(connect_timeout=SECONDS_FOR_ONE_HOST),
        **failover_options(options.get("host")),
        **options,
    }


def asyncpg_stream(connection: Any) -> Any:
    """Return the event loop's socket object for an asyncpg connection."""
    # asyncpg has no keepalive options and no public access to its socket. Without keepalive, a statement would hang for
    # 15 minutes or more after the host is lost
    return connection._transport.get_extra_info("socket")


def connect_to_postgresql(dialect: Any, arguments: Any, options: Mapping[str, Any]) -> Any:
    """Open a connection with psycopg, psycopg2 or asyncpg. Driver errors propagate."""
    if dialect.driver == "asyncpg":
        return _connect_with_asyncpg(dialect, dict(options))
    return dialect.connect(*arguments, **libpq_options(options))


def _connect_with_asyncpg(dialect: Any, options: dict[str, Any]) -> Any:
    # asyncpg reads the TLS options of libpq, such as sslmode, only from a URL
    tls_names = [name for name in options if name.startswith("ssl") and name != "ssl"]
    if tls_names:
        options["dsn"] = f"postgresql://?{urlencode({name: options.pop(name) for name in tls_names})}"

    hosts = options.get("host")
    if isinstance(hosts, list):
        options = failover_options(",".join(hosts)) | options
    seconds = options.pop("connect_timeout", os.environ.get("PGCONNECT_TIMEOUT", SECONDS_FOR_ONE_HOST))
    options["timeout"] = float(options.get("timeout", seconds)) or None
    if not isinstance(hosts, list):
        return dialect.connect(**options)

    # asyncpg has one timeout for the whole list, so it would never try the hosts after an unresponsive one
    asyncpg = dialect.loaded_dbapi.asyncpg
    unavailable = (OSError, asyncpg.TargetServerAttributeNotMatched, asyncpg.CannotConnectNowError)
    failures = []
    for host, port in zip(hosts, options["port"], strict=True):
        try:
            return dialect.connect(**{**options, "host": host, "port": port})
        except Exception as error:
            if not isinstance(error, unavailable) and not isinstance(error.__cause__, unavailable):
                raise
            failures.append(f"{host}:{port}: {str(error) or type(error).__name__}")
    raise dialect.loaded_dbapi.OperationalError(f"no host accepts the connection: {'; '.join(failures)}")
