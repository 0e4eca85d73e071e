"""Replaces a pool's connections when a migration has outdated the statements that they have prepared.

Each connection would otherwise find out by itself, and fail a transaction. With a changed parameter type, asyncpg
would keep failing for as long as the connection lasts.
"""

from __future__ import annotations

import math
import threading
import time
from weakref import WeakSet

from sqlalchemy import Engine, event
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import DBAPIError
from sqlalchemy.pool import ConnectionPoolEntry

from reliamq.database.connecting.servers import CONNECTED_AT, info_of
from reliamq.database.faults import codes_of, has_code
from reliamq.parts.connecting import causes_of

__all__ = ["PoolExpiry", "expire_after_migrations", "is_stale_plan"]

FEATURE_NOT_SUPPORTED = "0A000"  # PostgreSQL, appendix A
REVALIDATING_FUNCTION = "RevalidateCachedQuery"
"""The server function that reports "cached plan must not change result type", in whichever language."""
ASYNCPG_ERRORS = {"InvalidCachedStatementError", "OutdatedSchemaCacheError"}
MYSQL_ERRORS = {1412, 1615}  # table definition has changed, statement needs to be prepared again
TYPE_MISMATCHES = {"22000", "42804", "42883"}
"""asyncpg's invalid argument, and PostgreSQL's datatype_mismatch and undefined_function, which includes operators."""
MISMATCH_INTERVAL_SECONDS = 10.0
"""A type mismatch is usually a mistake in the statement, so it replaces the connections at most this often."""


def is_stale_plan(error: BaseException) -> bool:
    """Return whether a statement failed only because of a migration, so that a new transaction would succeed."""
    if isinstance(error, DBAPIError) and (original := error.orig) is not None:
        if codes_of(original) & MYSQL_ERRORS:
            return True
        return is_stale_plan(original) or type(original.__cause__).__name__ in ASYNCPG_ERRORS

    if type(error).__name__ in ASYNCPG_ERRORS:
        return True
    function = getattr(getattr(error, "diag", None), "source_function", None)
    return function == REVALIDATING_FUNCTION and FEATURE_NOT_SUPPORTED in codes_of(error)


class PoolExpiry:
    """Decides which connections of a pool are outdated. Times are on the monotonic clock."""

    def __init__(self) -> None:
        self._expired_at = -math.inf

    def is_expired(self, connected_at: float) -> bool:
        """Return whether a connection must be replaced."""
        return connected_at < self._expired_at

    def note_error(self, error: BaseException, connected_at: float) -> bool:
        """Inspect the error of a connection, and return whether it has made all current connections expire."""
        if self.is_expired(connected_at):
            return False

        now = time.monotonic()
        is_stale = any(map(is_stale_plan, causes_of(error)))
        is_mismatch = has_code(error, *TYPE_MISMATCHES)
        if is_stale or (is_mismatch and now - self._expired_at >= MISMATCH_INTERVAL_SECONDS):
            self._expired_at = now
            return True
        return False


def expire_after_migrations(engine: Engine) -> None:
    """Apply `PoolExpiry` to a PostgreSQL engine. An expired connection is replaced at its next checkout."""
    if engine.dialect.name != "postgresql":
        return
    expiry = PoolExpiry()
    entries = WeakSet[ConnectionPoolEntry]()
    lock = threading.Lock()

    @event.listens_for(engine, "connect")
    def remember(_connection: object, entry: ConnectionPoolEntry) -> None:
        with lock:
            entries.add(entry)

    @event.listens_for(engine, "handle_error")
    def expire(context: ExceptionContext) -> None:
        connection = context.connection
        if connection is None or connection.closed or connection.invalidated:
            return
        if (connected_at := info_of(connection, CONNECTED_AT)) is None:
            return

        with lock:
            if expiry.note_error(context.original_exception, connected_at):
                for entry in entries:
                    entry.invalidate(soft=True)
