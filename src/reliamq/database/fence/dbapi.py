"""Keeps a handler from ending its transaction on a DB-API connection, for SQLAlchemy sessions and for Django (I2).

The fence refuses such SQL text, and the driver's `commit()`. It cannot see into a stored procedure of MySQL, or what
the driver's own cursor executes. So it also watches for the end of the transaction, and then looks for the processed
id. If that exists, a part of the effect is committed, and a retry would be skipped as a duplicate. The handler may
then finish, and if it fails, the message becomes a dead letter.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, NoReturn

from reliamq.database.faults import IDLE, has_code, status_of
from reliamq.database.fence.statements import ends_transaction
from reliamq.database.schema.tables import MYSQL
from reliamq.spi import ProcessedId, TransactionRequired

__all__ = ["GONE", "MUST_NOT_END", "CommitFence", "allow_driver_commit", "refuse_driver_commit"]

logger = logging.getLogger("reliamq.idempotency")

NO_SUCH_SAVEPOINT = 1305  # MySQL and MariaDB
ADVICE = (
    "Raise an exception to roll back; use session.begin_nested(), or Django's transaction.atomic(), around a part that "
    "may fail by itself"
)
MUST_NOT_END = f"a handler must not end its transaction: reliamq commits it together with the processed id. {ADVICE}"
GONE = (
    "the transaction is gone, and the processed id with it: the handler rolled it back, or caught an error after which "
    f"the database aborted it. {ADVICE}"
)
COMMITTED_EARLY = (
    "message %s, group %s: the handler's transaction was committed early, in a stored procedure or on the driver's "
    "own cursor, so a crash would leave only a part of the effect; remove that commit"
)


class CommitFence:
    """Protects one transaction, which has just inserted its processed id.

    Args:
        identity: The processed id.
        dialect: SQLAlchemy's name for the database.
        driver: The driver's connection.
        execute: Executes SQL text in the transaction.
        has_id: Returns whether the processed id is visible in the transaction.
    """

    def __init__(
        self,
        identity: ProcessedId,
        dialect: str,
        driver: Any,
        execute: Callable[[str], object],
        has_id: Callable[[], bool],
    ) -> None:
        self._identity = identity
        self._dialect = dialect
        self._driver = driver
        self._execute = execute
        self._has_id = has_id
        self._is_watching = True
        self._is_gone = False
        self.has_committed = False

        # MySQL silently begins another transaction after a commit or a deadlock, which lacks this savepoint
        if dialect in MYSQL:
            execute("SAVEPOINT reliamq_fence")

    def check_statement(self, text: str) -> None:
        """Raise TransactionRequired if SQL text would end the transaction, or would run after its rollback."""
        if ends_transaction(text, self._dialect):
            raise TransactionRequired(MUST_NOT_END)
        if self._is_watching and self._is_idle():
            self._note_end()
        if self._is_gone:
            raise TransactionRequired(GONE)

    def check_success(self) -> None:
        """Raise TransactionRequired if the transaction was rolled back. Call this after the handler has returned."""
        self._stop_watching()
        if self._is_gone:
            raise TransactionRequired(GONE)

    def inspect_failure(self) -> None:
        """Update `has_committed` after a failure, while the connection still shows what the handler has done."""
        try:
            self._stop_watching()
        except Exception as error:  # probably a lost connection. It must not replace the handler's error
            logger.info("cannot inspect the transaction of a failed handler: %s", type(error).__name__)

    def _stop_watching(self) -> None:
        if self._is_watching and (self._is_idle() or self._has_lost_savepoint()):
            self._note_end()
        self._is_watching = False

    def _note_end(self) -> None:
        self._is_watching = False  # first, because the next query passes through `check_statement`
        self.has_committed = self._has_id()
        self._is_gone = not self.has_committed
        if self.has_committed:
            logger.error(COMMITTED_EARLY, self._identity.message_id, self._identity.group)

    def _is_idle(self) -> bool:
        """Return whether the driver knows, without a round trip, that it is outside a transaction."""
        driver = self._driver
        if self._dialect == "sqlite":
            return not driver.in_transaction
        if hasattr(driver, "is_in_transaction"):  # asyncpg
            return not driver.is_closed() and not driver.is_in_transaction()
        return status_of(driver) == IDLE

    def _has_lost_savepoint(self) -> bool:
        if self._dialect not in MYSQL:
            return False

        try:
            self._execute("RELEASE SAVEPOINT reliamq_fence")
        except Exception as error:
            if not has_code(error, NO_SUCH_SAVEPOINT):
                raise
            return True
        return False


def refuse_driver_commit(driver: Any) -> None:
    """Make `commit()` of a driver's connection raise TransactionRequired, unless its class forbids that."""
    # SQLAlchemy's `commit` event misses this call, and Django or the user's engine chooses the connection's class.
    # A proxy may forward an assignment to a class in C, or may not forward the deletion
    getattr(driver, "__dict__", {}).setdefault("commit", _refuse)


def allow_driver_commit(driver: Any) -> None:
    """Undo `refuse_driver_commit`, if it was called."""
    attributes = getattr(driver, "__dict__", {})
    if attributes.get("commit") is _refuse:
        del attributes["commit"]


def _refuse() -> NoReturn:
    raise TransactionRequired(MUST_NOT_END)
