"""The limit on a database server's connections: how close it is, and how to wait once it is reached."""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import Awaitable, Callable

from reliamq.database.faults import has_code
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.errors import summarize_database_error
from reliamq.runtime.log_throttle import LogThrottle

__all__ = ["ADVICE", "SPARE_CONNECTIONS", "is_server_full", "log_wait", "retry_while_full"]

logger = logging.getLogger("reliamq.database")

WAIT_SECONDS = 30.0
"""As long as a transaction waits for a full pool. Other processes close their idle connections sooner."""
ADVICE = "Raise max_connections or the user's connection limit, run fewer processes, or use a connection pooler"
OTHER_ADVICE = "The pool cannot open another, and shares those that it has; fix the cause before they are lost too"

FULL_CODES = ("53300", 1040, 1203)  # PostgreSQL's too_many_connections, and MySQL's for the server and for a user
FULL_MESSAGES = re.compile(
    "too many clients already|remaining connection slots are reserved|too many connections for|"
    "no more connections allowed|'max_user_connections' resource"
)
"""psycopg's connection errors have no code. PgBouncer's limit and that of a MySQL account have no specific one."""

_SPARE = "allowed - used - least(50, greatest(5, floor(allowed / 5)))"
_POSTGRESQL = f"""
    SELECT min({_SPARE})
    FROM (
        SELECT
            count(*) AS of_server,
            count(*) FILTER (WHERE datname = current_database()) AS of_database,
            count(*) FILTER (WHERE usename = session_user) AS of_role
        FROM pg_stat_activity
        WHERE datname IS NOT NULL AND usename IS NOT NULL
    ) AS sessions,
    LATERAL (
        VALUES
            (
                current_setting('max_connections')::int
                    - current_setting('superuser_reserved_connections')::int
                    - coalesce(current_setting('reserved_connections', true)::int, 0),
                of_server
            ),
            ((SELECT datconnlimit FROM pg_database WHERE datname = current_database()), of_database),
            ((SELECT rolconnlimit FROM pg_roles WHERE rolname = session_user), of_role)
    ) AS limits (allowed, used)
    WHERE allowed >= 0
"""  # noqa: S608  # constants
# MariaDB executes the /*M! comment, and MySQL executes the /*!80000 comment
_MYSQL = f"""
    SELECT min({_SPARE})
    FROM (
        SELECT CAST(@@max_connections AS SIGNED) AS allowed, CAST(variable_value AS SIGNED) AS used
        FROM /*M! information_schema. */ /*!80000 performance_schema. */ global_status
        WHERE variable_name = 'Threads_connected'
        UNION ALL
        SELECT CAST(@@max_user_connections AS SIGNED), count(*)
        FROM information_schema.processlist
        WHERE user = substring_index(current_user(), '@', 1)
    ) AS limits
    WHERE allowed > 0
"""  # noqa: S608  # constants

SPARE_CONNECTIONS = {"postgresql": _POSTGRESQL, "mysql": _MYSQL, "mariadb": _MYSQL}
"""For each dialect, a query for the number of free connections beyond a reserve. The number can be negative.

The reserve is for web requests and new processes. It is a fifth of the limit of the server, the database or the user,
but at least 5 and at most 50.
"""

_throttle = LogThrottle()


def is_server_full(error: BaseException) -> bool:
    """Return whether a server has refused a connection because it has too many."""
    return has_code(error, *FULL_CODES) or FULL_MESSAGES.search(str(error)) is not None


def log_wait(error: Exception) -> None:
    """Warn, at most once a minute, that a failure to connect delays a transaction."""
    advice = ADVICE if is_server_full(error) else OTHER_ADVICE
    if _throttle.admit(advice):
        logger.warning("waiting for a database connection (%s). %s", summarize_database_error(error), advice)


async def retry_while_full[T](
    connect: Callable[[], Awaitable[T]], sleep: Callable[[float], Awaitable[None]] = asyncio.sleep
) -> T:
    """Repeat `connect` for up to 30 seconds while the server has too many connections, and then raise its error."""
    deadline = time.monotonic() + WAIT_SECONDS
    delay = RetryDelay(first=0.05, ceiling=1.0)

    while True:
        try:
            return await connect()
        except Exception as error:  # driver errors have no common base class
            if not is_server_full(error) or time.monotonic() >= deadline:
                raise
            log_wait(error)

        await sleep(delay.longer())
