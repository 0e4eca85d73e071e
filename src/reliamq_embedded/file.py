"""One process's connection to the broker's file, and its transactions."""

from __future__ import annotations

import logging
import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress

from reliamq.parts._write_lock import WriteLock
from reliamq.spi import RejectionReason
from reliamq_embedded.connection import connect, reject_incompatible_file
from reliamq_embedded.errors import StoreFailure, failure_of
from reliamq_embedded.settings import Location

__all__ = ["BrokerFile"]

logger = logging.getLogger(__name__)


class BrokerFile:
    """Runs transactions on a broker's file. Only one thread may use it."""

    def __init__(self, location: Location) -> None:
        self.name = location.path or location.url
        self._location = location
        self._lock = WriteLock(location.path)
        self._connection: sqlite3.Connection | None = None  # opened lazily, and again after a failure
        self._identity: tuple[int, int] | None = None
        self._seen_version: int | None = None

    @property
    def is_open(self) -> bool:
        return self._connection is not None

    def connection(self) -> sqlite3.Connection:
        """Return the connection, opened on demand. Raises `ConfigurationError`, `BrokerUnavailable` or `OSError`."""
        if self._connection is None:
            if self._identity is not None and self._current_identity() != self._identity:
                # SQLite would apply the old file's WAL to the new file, and wipe it
                raise self._replaced_error()

            reject_incompatible_file(self._location)
            with self._lock.held():  # two processes that switch a new file to WAL mode at once would block each other
                self._connection = connect(self._location)

            self._identity = self._current_identity()
            self._seen_version = None  # another process may have committed while there was no connection
        return self._connection

    def transaction(self, run: Callable[[sqlite3.Connection], None], *, durable: bool = True) -> None:
        """Run a function in a transaction, and return after the commit.

        Args:
            run: The function. If it raises, the transaction is rolled back and the error propagates.
            durable: Whether the changes must survive a power failure.

        Raises:
            StoreFailure: The transaction cannot begin or commit. The error says whether it is in doubt (P2).
            Exception: The errors of `connection`, if the file cannot be opened.
        """
        connection = self.connection()
        with self._lock.held(), nullcontext() if durable else self._without_fsync(connection):
            self._begin(connection)
            try:
                run(connection)
            except BaseException:
                self._roll_back(connection)
                raise
            self._commit(connection)

    @contextmanager
    def _without_fsync(self, connection: sqlite3.Connection) -> Iterator[None]:
        # A power failure may undo these changes, but no earlier ones. They do survive a crash of the process.
        connection.execute("PRAGMA synchronous = NORMAL")
        try:
            yield
        finally:
            if self._connection is connection:  # otherwise a failure has closed it
                try:
                    connection.execute("PRAGMA synchronous = FULL")
                except sqlite3.Error:  # the next transaction must fsync, so it needs a new connection
                    self._disconnect()

    def _begin(self, connection: sqlite3.Connection) -> None:
        try:
            connection.execute("BEGIN IMMEDIATE")
        except sqlite3.Error as error:
            raise failure_of(error, self._location.url, self.name, committing=False) from error

        if self._current_identity() != self._identity:
            connection.execute("ROLLBACK")
            self._disconnect()
            raise self._replaced_error()

    def _replaced_error(self) -> StoreFailure:
        return StoreFailure(
            self._location.url,
            RejectionReason.UNAVAILABLE,
            f"{self.name}: the file was deleted or replaced while it was in use; nothing was stored. Put it back, or "
            f"stop all processes that use it, remove {self.name}-wal and {self.name}-shm, and start them again.",
        )

    def _roll_back(self, connection: sqlite3.Connection) -> None:
        if not connection.in_transaction:  # SQLite may have rolled back by itself, as on a full disk
            return
        try:
            connection.execute("ROLLBACK")
        except sqlite3.Error:  # the original error propagates; closing the connection also rolls back
            self._disconnect()

    def _commit(self, connection: sqlite3.Connection) -> None:
        try:
            connection.execute("COMMIT")
        except sqlite3.Error as error:
            with suppress(sqlite3.Error):  # the original error propagates
                connection.execute("ROLLBACK")
            failure = failure_of(error, self._location.url, self.name, committing=True)
            if failure.reason is None:  # after a failed fsync, the next one may wrongly succeed, so reconnect
                self._disconnect()
            raise failure from error

    def was_changed(self) -> bool:
        """Return whether another connection has committed since the last call."""
        if self._connection is None or self._location.path is None:
            return False
        if self._current_identity() not in (None, self._identity):  # the file was replaced
            self._disconnect()
            return True

        try:
            version = _data_version(self._connection)
        except sqlite3.Error:
            return True  # the consumers that wake up will hit the error and report it

        changed = version != self._seen_version
        self._seen_version = version
        return changed

    def translate_error(self, error: Exception) -> Exception:
        """Wrap a SQLite or disk error in `StoreFailure`. Other errors are returned unchanged."""
        if isinstance(error, sqlite3.ProgrammingError | sqlite3.DataError):  # a bug or a bad value
            return error
        if isinstance(error, sqlite3.DatabaseError | OSError):
            return failure_of(error, self._location.url, self.name, committing=False)
        return error

    def close(self) -> None:
        """Close the file; the next use opens it again."""
        try:
            if self._connection is not None:
                # The last connection to close checkpoints and deletes the WAL, which must not race with an open
                with self._lock.held():
                    self._connection.close()
        except (sqlite3.Error, OSError) as error:  # committed data is safe in the WAL
            logger.warning("%s: could not be closed cleanly: %s", self.name, error)

        self._connection = None
        self._identity = None
        self._lock.close()

    def _disconnect(self) -> None:
        """Close a connection that can no longer be trusted."""
        connection = self._connection
        self._connection = None
        if connection is not None:
            with suppress(sqlite3.Error):  # the error that led here is already being reported
                connection.close()
        self._lock.close()  # the lock file may have been deleted too

    def _current_identity(self) -> tuple[int, int] | None:
        """Return the file's device and inode, which change if it is replaced, or None if they cannot be read."""
        if self._location.path is None:
            return None
        try:
            status = os.stat(self._location.path)
        except OSError:  # the file is missing, or its folder is not accessible
            return None
        return status.st_dev, status.st_ino


def _data_version(connection: sqlite3.Connection) -> int:
    (version,) = connection.execute("PRAGMA data_version").fetchone()
    return int(version)
