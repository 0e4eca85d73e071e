"""Detects an aborted asyncpg transaction from the answer to its COMMIT, which saves a round trip before the commit.

PostgreSQL answers the COMMIT of an aborted transaction with ROLLBACK, and asyncpg reports success. Unlike psycopg, it
cannot tell beforehand without a statement. That statement is still used after an error that SQLAlchemy has seen, so
the answer only matters if the application has caught an error on the driver connection itself.
"""

from __future__ import annotations

from functools import cache
from typing import Any

from sqlalchemy import Engine, event
from sqlalchemy.engine import ExceptionContext

from reliamq.spi import TransactionRequired

__all__ = ["connection_class", "defer_abort_check", "note_asyncpg_errors", "stop_deferring"]

COMMIT = "COMMIT;"
ROLLBACK = "ROLLBACK;"
ABORTED = (
    "nothing was committed, because a statement failed on the driver connection and its error was caught; raise an "
    "exception to roll back, or use session.begin_nested() around a statement that may fail"
)


class _CheckedCommits:
    """A mixin for `asyncpg.Connection`.

    Attributes:
        can_defer: A COMMIT has passed through `execute`, and SQLAlchemy has seen no error since. If another version of
            asyncpg commits in another way, this stays false.
        must_commit: The current transaction must raise an error if its COMMIT rolls back.
    """

    can_defer = False
    must_commit = False

    async def execute(self, query: str, *arguments: Any, **options: Any) -> Any:
        execute = super().execute  # type: ignore[misc]  # of asyncpg.Connection
        if query not in (COMMIT, ROLLBACK):
            return await execute(query, *arguments, **options)

        must_commit = self.must_commit
        self.must_commit = False
        status = await execute(query, *arguments, **options)
        if query == COMMIT:
            if must_commit and status != "COMMIT":
                raise TransactionRequired(ABORTED)
            self.can_defer = True
        return status


@cache
def connection_class() -> type:
    """Return the subclass of `asyncpg.Connection` that `defer_abort_check` needs."""
    import asyncpg

    return type("Connection", (_CheckedCommits, asyncpg.Connection), {})


def defer_abort_check(driver: Any) -> bool:
    """Make the commit of a driver connection raise TransactionRequired if the transaction is aborted.

    Returns:
        False if that is not possible or an abort is likely. The caller must then test the transaction with a statement.
    """
    if not isinstance(driver, _CheckedCommits) or not driver.can_defer:
        return False
    driver.must_commit = True
    return True


def stop_deferring(driver: Any) -> None:
    """Make `defer_abort_check` return False for the current transaction of a driver connection."""
    if isinstance(driver, _CheckedCommits):
        driver.can_defer = False


def note_asyncpg_errors(engine: Engine) -> None:
    """Make `defer_abort_check` return False for a transaction in which a statement of this engine has failed."""
    if engine.dialect.driver != "asyncpg":
        return

    @event.listens_for(engine, "handle_error")
    def note(context: ExceptionContext) -> None:
        connection = context.connection
        if connection is None or connection.closed or connection.invalidated:
            return
        stop_deferring(connection.connection.driver_connection)
