"""Limits the use of a pooled connection by the user's code to one transaction.

The server itself keeps a handler from committing. The transaction declares a cursor `WITH HOLD` whose query fails.
PostgreSQL runs such a query as part of any commit, which therefore becomes a rollback, and it refuses to prepare such a
transaction. reliamq closes the cursor in the round trip of its own COMMIT. That fails in any other transaction, so it
also proves that this is still the one with the processed id.

A rollback cannot be prevented this way. The lent connection refuses it, except through psycopg's `pgconn`, and refuses
every statement after it. Further commands through `pgconn` may have committed, so the message becomes a dead letter.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any

from sqlalchemy import URL

from reliamq.database.fence.statements import ends_transaction
from reliamq.database.session_state import SessionState
from reliamq.spi import TransactionRequired

__all__ = ["ENDED_EARLY", "GONE", "LIFT_FENCE", "MUST_NOT_END", "SET_FENCE", "Loan", "loan_of"]

SET_FENCE = (
    "DECLARE reliamq_fence NO SCROLL CURSOR WITH HOLD FOR "
    "SELECT pg_catalog.current_setting('a handler must not commit its transaction; reliamq does that')"
)
LIFT_FENCE = "CLOSE reliamq_fence"

MUST_NOT_END = (
    "this connection's transaction belongs to reliamq, which commits it when the handler or block has ended. Raise an "
    "exception to roll back; use connection.transaction() for a part that may fail by itself"
)
GONE = (
    "the transaction is gone, and nothing was committed: an error was caught after which the database aborted it. "
    "Raise an exception to roll back; use connection.transaction() around statements that may fail"
)
ENDED_EARLY = (
    "the transaction is gone, and a part of its work may be committed: a command that reliamq cannot check has ended "
    "it, probably through connection.pgconn. Use connection.execute() for statements, and raise an exception to roll "
    "back"
)
RETURNED = (
    "the connection was used after its handler or block had ended, and may belong to another transaction by now; "
    "finish all work on it before returning"
)


class Loan:
    """The state that a lent connection shares with its cursors and prepared statements.

    Args:
        has_ended: Returns whether the transaction has ended, so that further statements would not be part of it.
        suffix: Is appended to each statement.
        state: Is told of each statement.

    Attributes:
        is_over: Whether the user's code has lost its access.
        running: How many operations of the user's code are in progress.
        on_idle: A function to call when the last operation in progress ends, or None.
        on_commit: The functions to call after the commit. Each key registers one function.
        owner: The object that began the transaction, if it needs to be found from the connection.
        url: The database.
        schema: The schema of the tenant, if it has one.
    """

    __slots__ = (
        "_has_ended",
        "_state",
        "is_over",
        "on_commit",
        "on_idle",
        "owner",
        "running",
        "schema",
        "suffix",
        "url",
    )

    def __init__(self, has_ended: Callable[[], bool], suffix: str, state: SessionState) -> None:
        self._state = state
        self._has_ended = has_ended
        self.suffix = suffix
        self.is_over = False
        self.running = 0
        self.on_idle: Callable[[], None] | None = None
        self.on_commit: dict[Hashable, Callable[[], None]] = {}
        self.owner: Any = None
        self.url: URL | None = None
        self.schema: str | None = None

    def __enter__(self) -> None:
        """Begin an operation, or raise the error of `check`."""
        self.running += 1  # before the check, because another thread may end the loan in between
        try:
            self.check()
        except BaseException:
            self.__exit__()
            raise

    def __exit__(self, *_: object) -> None:
        self.running -= 1
        if self.on_idle is not None and not self.running:
            self.on_idle()

    def check_not_over(self) -> None:
        """Raise TransactionRequired if the handler or block has ended."""
        if self.is_over:
            raise TransactionRequired(RETURNED)

    def check(self) -> None:
        """Raise TransactionRequired unless a statement would run in the transaction."""
        self.check_not_over()
        if self._has_ended():
            raise TransactionRequired(ENDED_EARLY)

    def checked(self, text: str, parameters: object = None) -> str:
        """Return the SQL text to execute, or raise TransactionRequired if it would end the transaction."""
        if ends_transaction(text, "postgresql", has_fence_cursor=True):
            raise TransactionRequired(MUST_NOT_END)
        if not self.is_over:
            self._state.note_statement(text, parameters)
        return text + self.suffix


def loan_of(connection: object) -> Loan | None:
    """Return the loan of a connection that reliamq has handed out, or None for any other object."""
    loan = getattr(connection, "_reliamq_loan", None)
    return loan if isinstance(loan, Loan) else None
