"""The extension point for the database library in which a handler's transaction runs.

A driver performs the individual steps. `reliamq.idempotency.TransactionGuard` decides their order, and owns everything
that is the same for all libraries: retries after conflicts, threads, duplicates, and commits with an unknown outcome.

    open ─► begin ── duplicate ───────────────────────────────────────────► confirm_replication ─► is_id_reused
              └─► the handler ─► commit ── outcome unknown ─► find_commit ─► confirm_replication

The methods of a `Transaction` block, and are called from the thread that runs the handler. For native connections,
`NativeInboxTransaction` has the same steps as coroutines.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import AbstractContextManager
from typing import Any

from reliamq.handlers import DeadLetter
from reliamq.spi import ProcessedId
from reliamq.telemetry.errors import mark_safe

__all__ = ["ID_DISAPPEARED", "POOL_EXHAUSTED", "Transaction", "TransactionDriver", "partly_applied"]

ID_DISAPPEARED = "the processed id has disappeared, probably in a failover of the database, so the handler runs again"
POOL_EXHAUSTED = "all connections to the database are in use, or still being opened; are handlers slow, or hung?"
PARTLY_APPLIED = (
    "only a part of the effect may be committed: the handler failed after its transaction had ended early, and the "
    "processed id exists. Look for a commit in a stored procedure or on the driver's own cursor, and remove it. "
    "Complete the effect manually, because a replay is skipped as a duplicate"
)


class Transaction(ABC):
    """One attempt to commit a handler's effect together with the processed id of its message."""

    @property
    @abstractmethod
    def resource(self) -> Any:
        """What the handler receives, such as a session, or None."""

    @abstractmethod
    def begin(self) -> bool:
        """Begin the transaction and insert the processed id. From now on, only `commit` may end the transaction.

        The insert waits for any open transaction that has inserted the same id, within the guard's `LockTimeouts`.

        Returns:
            False if the id already exists. The handler is not called then.

        Raises:
            EffectBusy: The database is unavailable.
        """

    @abstractmethod
    def commit(self) -> None:
        """Commit, after the handler has returned. On return, a synchronous standby has the commit too.

        Raises:
            TransactionRequired: The transaction that inserted the processed id has ended or cannot commit.
            EffectBusy: The commit is visible, but its replication was not confirmed.
        """

    @abstractmethod
    def is_commit_unknown(self, error: Exception) -> bool:
        """Return whether the commit may have succeeded although `commit` raised `error`, and `find_commit` can tell."""

    @abstractmethod
    def find_commit(self) -> bool:
        """Reconnect, wait until the database has finished the commit, and return whether the processed id exists.

        This must not commit anything.

        Raises:
            EffectBusy: The database is unavailable. The next delivery finds out.
        """

    @abstractmethod
    def confirm_replication(self) -> None:
        """Wait until a synchronous standby, if there is one, has the processed id that is visible on the primary.

        The commit that waits also stores the id's renewal; see `reliamq.idempotency.renewals`.

        Raises:
            EffectBusy: That could not be confirmed, or the processed id is gone, for example after a failover.
        """

    def is_id_reused(self) -> bool:
        """Return whether a duplicate's processed id is stored with a fingerprint, and that is not the message's own.

        Raises:
            EffectBusy: The database is unavailable.
        """
        return False

    def check_failure(self, error: Exception) -> None:  # noqa: B027  # optional
        """Raise DeadLetter if a part of the effect is committed, although the handler or `commit` raised `error`."""

    def report_recovered_commit(self, error: Exception) -> None:  # noqa: B027  # optional
        """React to a commit that is now known to be durable, although `commit` raised `error`."""


class TransactionDriver(ABC):
    """Runs transactions with one database library."""

    @abstractmethod
    def open(self, identity: ProcessedId) -> AbstractContextManager[Transaction]:
        """Return a context manager for a transaction that has not begun.

        An exception in the block rolls the transaction back. Once `Transaction.begin` has returned True, the guard
        either calls `Transaction.commit` or leaves the block with an exception.
        """

    @abstractmethod
    def is_conflict(self, error: Exception) -> bool:
        """Return whether a transaction failed only because of a concurrent transaction, and can be retried (I4)."""


def partly_applied() -> DeadLetter:
    """Return the error for a message whose handler failed after an early commit."""
    error = DeadLetter(PARTLY_APPLIED)
    mark_safe(error)
    return error
