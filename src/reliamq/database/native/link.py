"""The interface that hides the differences between the native drivers."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from typing import Any

from reliamq.database.fence.loan import Loan
from reliamq.database.safeguards.replication import CancelledWait
from reliamq.database.session_state import SessionState

__all__ = ["ROLLBACK_SECONDS", "Link"]

ROLLBACK_SECONDS = 2.0
"""How long an async driver waits for a rollback before it drops the connection instead."""


class Link(ABC):
    """One connection to the server, in autocommit mode. Its methods raise the driver's errors.

    Attributes:
        begin_sql: Begins a transaction whose end `has_ended` can detect.
        keeps_prepared: Whether the driver leaves statements from `PREPARE` alone. psycopg deallocates them.
        connection: The driver's connection, which only the `on_connect` hooks receive.
        connected_at: When it was opened, on the monotonic clock.
        released_at: When it last returned to the pool.
        is_reused: Whether it has been idle in the pool, where the server may have closed it.
        search_path: The quoted schemas of its own `search_path`, once a tenant has needed them.
        prepared: The names of the statements from `PREPARE`, or None if the connection cannot keep any.
        cancelled_wait: Receives the connection's notices, from `set_up` on.
        state: Tracks what the user's code changes. The pool assigns it after the hooks have run.
    """

    begin_sql = "BEGIN"
    keeps_prepared = False
    state: SessionState

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self.connected_at = time.monotonic()
        self.released_at = self.connected_at
        self.is_reused = False
        self.search_path: list[str] | None = None
        self.prepared: set[str] | None = None
        self.cancelled_wait = CancelledWait()

    @abstractmethod
    async def set_up(self) -> None:
        """Turn a connection that SQLAlchemy has opened into one with the driver's default behavior."""

    @abstractmethod
    async def execute(self, text: str) -> str:
        """Execute statements in one round trip, without preparing them. Return the status of a single statement."""

    @abstractmethod
    async def show(self, setting: str) -> str:
        """Return the value of a server setting."""

    @abstractmethod
    async def roll_back(self) -> None:
        """Roll back, even in a cancelled task. This may give up, which leaves `is_idle` false."""

    @abstractmethod
    def lend(self, loan: Loan) -> Any:
        """Return an instance of the driver's connection class that works only as long as the loan allows."""

    @abstractmethod
    def is_idle(self) -> bool:
        """Return whether the connection is open and outside a transaction."""

    def has_ended(self) -> bool:
        """Return whether the transaction in which the connection was lent is known to have ended. This does no I/O."""
        return self.is_idle()

    def note_checked_operation(self) -> None:
        """Tell `has_ended` that the last statement cannot have ended the transaction, even if it has failed."""
        return

    def is_busy(self) -> bool:
        """Return whether an unfinished operation, such as a COPY, prevents further statements."""
        return False

    @abstractmethod
    def is_closed(self) -> bool:
        """Return whether the connection is known to be closed or lost."""

    @abstractmethod
    def close(self) -> None:
        """Close the connection without waiting. The server rolls back."""
