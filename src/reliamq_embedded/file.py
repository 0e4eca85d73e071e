"""The connection of one process to the broker's file, and the transactions on it."""

from __future__ import annotations

import logging
import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress

from reliamq.spi import RejectionReason
from reliamq_embedded.errors import StoreFailure, failure_of
from reliamq_embedded.opening import connect, refuse_others
from reliamq_embedded.settings import Location
from reliamq_embedded.writelock import WriteLock

__all__ = ["BrokerFile"]

logger = logging.getLogger(__name__)


class BrokerFile:
    """Runs transactions on a broker's file.  Only one thread may use it."""

    def __init__(self, location: Location) -> None:
        self.name = location.path or location.url
        self._location = location
        self._lock = WriteLock(location.path)
        self._connection: sqlite3.Connection | None = None  # opened when first used, and again after a failure
        self._identity: tuple[int, int] | None = None
        self._seen_version = 0

    @property
    def is_open(self) -> bool:
        return self._connection is not None

    def connection(self) -> sqlite3.Connection:
        """Return the connection, and open it if need be.  Raises ConfigurationError, BrokerUnavailable or OSError."""
        if self._connection is None:
            if self._identity is not None and self._identity_now() != self._identity:
                # The write-ahead log of one file would be applied to the other, and empty it
                raise self._gone()
            refuse_others(self._location)
            with self._lock.held():  # two processes that switch a new file to WAL at once would lock each other out
                self._connection = connect(self._location)
            self._identity = self._identity_now()
            self._seen_version = _data_version(self._connection)
        return self._connection

    def transaction(self, run: Callable[[sqlite3.Connection], None], *, must_last: bool = True) -> None:
        """Run a function in a transaction, and return after the commit.

        must_last: whether the changes must survive a power cut.
        Raises ConfigurationError, BrokerUnavailable or OSError if the file cannot be opened; StoreFailure if the
        transaction cannot begin or commit, which says whether the changes are perhaps stored (P2); and what `run`
        raises, after a rollback.
        """
        connection = self.connection()
        with self._lock.held(), nullcontext() if must_last else self._without_waiting_for_the_disk(connection):
            self._begin(connection)
            try:
                run(connection)
            except BaseException:
                self._roll_back(connection)
                raise
            self._commit(connection)

    @contextmanager
    def _without_waiting_for_the_disk(self, connection: sqlite3.Connection) -> Iterator[None]:
        # A power cut may undo these changes, but no earlier ones.  If only the process is killed, they stay.
        connection.execute("PRAGMA synchronous = NORMAL")
        try:
            yield
        finally:
            if self._connection is connection:  # else a failure has closed it
                try:
                    connection.execute("PRAGMA synchronous = FULL")
                except sqlite3.Error:  # the next transaction must wait for the disk, so it gets another connection
                    self._disconnect()

    def _begin(self, connection: sqlite3.Connection) -> None:
        try:
            connection.execute("BEGIN IMMEDIATE")
        except sqlite3.Error as error:
            raise failure_of(error, self._location.url, self.name, committing=False) from error
        if self._identity_now() != self._identity:
            connection.execute("ROLLBACK")
            self._disconnect()
            raise self._gone()

    def _gone(self) -> StoreFailure:
        return StoreFailure(
            self._location.url,
            RejectionReason.UNAVAILABLE,
            f"{self.name}: the file was deleted or replaced while it was in use; nothing was stored. Put it back, or "
            f"stop all processes that use it, remove {self.name}-wal and {self.name}-shm, and start them with another.",
        )

    def _roll_back(self, connection: sqlite3.Connection) -> None:
        if not connection.in_transaction:  # when the disk is full SQLite itself may have rolled back
            return
        try:
            connection.execute("ROLLBACK")
        except sqlite3.Error:  # the caller is told of the first failure; closing the connection rolls back too
            self._disconnect()

    def _commit(self, connection: sqlite3.Connection) -> None:
        try:
            connection.execute("COMMIT")
        except sqlite3.Error as error:
            with suppress(sqlite3.Error):  # the caller is told of the first failure
                connection.execute("ROLLBACK")
            failure = failure_of(error, self._location.url, self.name, committing=True)
            if failure.reason is None:  # after a failed fsync the kernel may call the next one good: connect anew
                self._disconnect()
            raise failure from error

    def was_changed(self) -> bool:
        """Return whether another connection has committed since the last call."""
        if self._connection is None or self._location.path is None:
            return False
        if self._identity_now() not in (None, self._identity):  # somebody has replaced the file
            self._disconnect()
            return True
        try:
            version = _data_version(self._connection)
        except sqlite3.Error:
            return True  # whoever looks closer meets the failure
        changed, self._seen_version = version != self._seen_version, version
        return changed

    def judged(self, error: Exception) -> Exception:
        """Return a StoreFailure for an error of SQLite or the disk, and any other error unchanged."""
        if isinstance(error, sqlite3.ProgrammingError | sqlite3.DataError):  # a bug or a bad value
            return error
        if isinstance(error, sqlite3.DatabaseError | OSError):
            return failure_of(error, self._location.url, self.name, committing=False)
        return error

    def close(self) -> None:
        """Close the file; the next use opens it again."""
        try:
            if self._connection is not None:
                # The last one to close empties the WAL, which must not happen while others open
                with self._lock.held():
                    self._connection.close()
        except (sqlite3.Error, OSError) as error:  # what was committed is safe in the WAL
            logger.warning("%s: could not be closed properly: %s", self.name, error)
        self._connection = self._identity = None
        self._lock.close()

    def _disconnect(self) -> None:
        """Close a connection that can no longer be trusted."""
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(sqlite3.Error):  # the caller was told already what is wrong with it
                connection.close()
        self._lock.close()  # its file may have been deleted too

    def _identity_now(self) -> tuple[int, int] | None:
        """Return device and inode of the broker's file, which change if somebody replaces it; None: it is not seen."""
        if self._location.path is None:
            return None
        try:
            status = os.stat(self._location.path)
        except OSError:  # it is missing, or its folder may not be looked into
            return None
        return status.st_dev, status.st_ino


def _data_version(connection: sqlite3.Connection) -> int:
    (version,) = connection.execute("PRAGMA data_version").fetchone()
    return int(version)
