"""Distinguishes a commit that is merely visible from a commit that a synchronous standby has confirmed.

A commit becomes visible without its standby if the wait for the standby is cancelled or the primary restarts, and on
MariaDB even during the wait. A failover then rolls it back. Standbys receive commits in order, so code that acts on
a row that it has read first commits a write of its own: when that commit returns, the standby has the row too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from sqlalchemy import ColumnElement, Engine, Integer, literal_column

from reliamq.database.connecting.servers import driver_of
from reliamq.database.dialect_hooks import CommitHooks, commit_hooks

__all__ = [
    "SHOW_WARNINGS",
    "CancelledWait",
    "UnreplicatedCommit",
    "check_every_commit",
    "checks_every_commit",
    "replicated_commit",
    "touched",
    "watch_for_cancelled_wait",
]

WAITING_FUNCTION = "SyncRepWaitForLSN"
"""The PostgreSQL function that sends the warning. Unlike the text, its name does not depend on `lc_messages`."""
WARNING_TEXT = "canceling wait for synchronous replication"

SHOW_WARNINGS = literal_column(
    "CASE current_setting('client_min_messages') WHEN 'error' "
    "THEN 0 * length(set_config('client_min_messages', 'warning', true)) ELSE 0 END",
    Integer,
)
"""A PostgreSQL expression that evaluates to 0 and ensures that the transaction's warnings reach the client."""


class UnreplicatedCommit(ConnectionError):
    """A commit is in doubt, as after a lost connection: the primary has it, but a failover may roll it back."""

    def __init__(self) -> None:
        super().__init__(
            "the transaction is committed on the primary, but the synchronous standby may not have it, because the "
            "wait for the standby was cancelled; a failover can roll it back, so check the standby"
        )


def touched(seconds: ColumnElement[float]) -> ColumnElement[float]:
    """Return a time one millisecond later, for an UPDATE whose only purpose is a commit that waits for the standby."""
    # MySQL does not replicate an UPDATE that changes nothing
    return seconds + 0.001


class CancelledWait:
    """Notice handlers for the warning with which PostgreSQL reports success after a cancelled wait.

    Attributes:
        is_reported: Whether the warning has arrived.
    """

    def __init__(self) -> None:
        self.is_reported = False

    def note_psycopg(self, notice: Any) -> None:
        """The callback for psycopg's `add_notice_handler`."""
        self.is_reported |= notice.source_function == WAITING_FUNCTION

    def note_asyncpg(self, _connection: object, notice: Any) -> None:
        """The callback for asyncpg's `add_log_listener`."""
        self.is_reported |= notice.server_source_function == WAITING_FUNCTION


@contextmanager
def watch_for_cancelled_wait(driver: Any) -> Iterator[Callable[[], bool]]:
    """Watch a connection for the warning with which PostgreSQL reports success after a cancelled wait.

    Args:
        driver: The driver connection. Connections to other databases never report a cancelled wait.

    Yields:
        A function that returns whether a wait has been cancelled since the block began.
    """
    wait = CancelledWait()
    if hasattr(driver, "add_notice_handler"):
        driver.add_notice_handler(wait.note_psycopg)
        try:
            yield lambda: wait.is_reported
        finally:
            driver.remove_notice_handler(wait.note_psycopg)
    elif hasattr(driver, "add_log_listener") and not driver.is_closed():
        driver.add_log_listener(wait.note_asyncpg)
        try:
            yield lambda: wait.is_reported
        finally:
            driver.remove_log_listener(wait.note_asyncpg)
    else:
        notices = getattr(driver, "notices", [])  # psycopg2 and pg8000 collect them
        notices.clear()
        yield lambda: any(WARNING_TEXT in str(notice) for notice in notices)


@contextmanager
def replicated_commit(driver: Any) -> Iterator[None]:
    """Check the commit that the `with` block performs on a driver connection.

    Raises:
        UnreplicatedCommit: The commit returned, but its wait for a synchronous standby was cancelled.
    """
    with watch_for_cancelled_wait(driver) as was_cancelled:
        yield
        if was_cancelled():
            raise UnreplicatedCommit


def check_every_commit(engine: Engine) -> None:
    """Make each commit of a PostgreSQL engine raise UnreplicatedCommit if its wait for a standby was cancelled."""
    if engine.dialect.name == "postgresql":  # SQLAlchemy has no event after a commit
        commit_hooks(engine.dialect).replication = lambda connection: replicated_commit(driver_of(connection))


def checks_every_commit(engine: Engine) -> bool:
    """Return whether `check_every_commit` has been applied to an engine."""
    hooks = engine.dialect.do_commit
    return isinstance(hooks, CommitHooks) and hooks.replication is not None
