"""The session that the application's transaction blocks get."""

from __future__ import annotations

from sqlalchemy.orm import Session

from reliamq.database.faults import has_failed
from reliamq.database.safeguards.rollbacks import was_rolled_back
from reliamq.spi import TransactionRequired

__all__ = ["CheckedSession"]

TRANSACTION_ABORTED = (
    "nothing was committed, because a statement failed and the block continued; raise an exception or call "
    "session.rollback(), or use session.begin_nested() around a statement that may fail"
)
TRANSACTION_ROLLED_BACK = (
    "the database rolled back the transaction after an error, such as a deadlock, and the block continued; let the "
    "error propagate, or call session.rollback() and repeat all statements"
)


class CheckedSession(Session):
    """Raises TransactionRequired instead of reporting a commit whose statements the database has rolled back."""

    def commit(self) -> None:
        if self.is_active:  # otherwise SQLAlchemy raises its own error
            self.check_intact()
        self.commit_unchecked()

    def check_intact(self) -> None:
        """Raise TransactionRequired if the transaction was aborted or rolled back."""
        if not self.is_active or (self._is_open_on_postgresql() and has_failed(self.connection())):
            raise TransactionRequired(TRANSACTION_ABORTED)
        if was_rolled_back(self):
            raise TransactionRequired(TRANSACTION_ROLLED_BACK)

    def commit_unchecked(self) -> None:
        """Commit after `check_intact`, which can cost a round trip."""
        super().commit()

    def _is_open_on_postgresql(self) -> bool:
        return self.in_transaction() and self.get_bind().dialect.name == "postgresql"
