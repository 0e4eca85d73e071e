"""Queues the writers of a SQLite file in the kernel, with `flock` on the file `<path>-lock`.

SQLite's busy handler sleeps and polls, so a waiting writer wakes late, and a continuous writer can starve it. The queue
is only an optimization: SQLite's own lock still decides which connection writes, so other clients need not use it.
"""

from __future__ import annotations

import logging
import os
import sqlite3
import sys
import threading
import weakref
from contextlib import suppress
from functools import cached_property
from typing import Any

try:
    import fcntl
except ImportError:  # Windows has only SQLite's own lock and its busy timeout
    fcntl = None  # type: ignore[assignment]

__all__ = ["BEGIN_WRITING", "QueueingConnection"]

logger = logging.getLogger("reliamq.database")
BEGIN_WRITING = "BEGIN IMMEDIATE"
QUEUE_SECONDS = 0.1
"""After this long in the queue, a writer also tries SQLite's lock, because the lock holder may be frozen."""


class QueueingConnection(sqlite3.Connection):
    """A connection that acquires the file lock when it executes `BEGIN_WRITING`, and releases it with the transaction.

    If that statement fails, the connection keeps its place in the queue for a retry, until it is rolled back or closed.
    """

    _request: LockRequest | None = None
    _previous_request: LockRequest | None = None

    def execute(self, sql: str, parameters: Any = (), /) -> sqlite3.Cursor:
        if sql == BEGIN_WRITING and self._lock_path is not None:
            self._acquire(self._lock_path)
        return super().execute(sql, parameters)

    def commit(self) -> None:
        super().commit()  # if this fails, a rollback follows
        self._release()

    def rollback(self) -> None:
        try:
            super().rollback()
        finally:
            self._release()

    def close(self) -> None:
        try:
            # Closing also rolls back, but only after the last cursor is gone, and a traceback can keep a cursor alive
            with suppress(sqlite3.Error):  # for example, the connection is already closed
                super().rollback()
            super().close()
        finally:
            self._release()

    @cached_property
    def _lock_path(self) -> str | None:
        """The path of the lock file, or None if there is no queue, as for an in-memory database."""
        cursor = self.cursor()
        cursor.row_factory = None
        (_, _, path), *_ = cursor.execute("PRAGMA database_list").fetchall()

        # With gevent or eventlet, a thread may be a greenlet, whose wait in the kernel would block the whole process
        can_wait = fcntl is not None and sys.modules.keys().isdisjoint(("gevent.monkey", "eventlet.patcher"))
        return f"{os.fsdecode(path)}-lock" if path and can_wait else None

    def _acquire(self, path: str) -> None:
        # A request that was released before it was granted still has its thread. Behind a frozen process, such threads
        # would accumulate
        if self._previous_request is not None and not self._previous_request.wait(QUEUE_SECONDS):
            return

        try:
            self._request = self._request or LockRequest(path)
        except (OSError, RuntimeError) as error:  # RuntimeError: cannot start a thread
            logger.warning("a connection to SQLite waits for other writers without a queue, which is slower: %s", error)
            self._lock_path = None
        else:
            self._request.wait(QUEUE_SECONDS)

    def _release(self) -> None:
        request = self._request
        self._request = None
        if request is not None:
            request.release()
            self._previous_request = request


class LockRequest:
    """A pending or granted request for the file lock. It lasts until `release` is called or the process dies.

    Raises:
        OSError: The file cannot be opened or locked.
    """

    def __init__(self, path: str) -> None:
        file = os.open(path, os.O_RDONLY | os.O_CREAT, 0o666)  # another user may own it, and locking needs only reading
        self.release = _closer(self, file)
        self._granted = threading.Event()
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            _Waiter(file, self._granted).start()
        else:
            self._granted.set()

    def wait(self, seconds: float) -> bool:
        """Wait up to `seconds` for the lock, and return whether it was granted."""
        return self._granted.wait(seconds)


class _Waiter(threading.Thread):
    """Waits for the file lock on behalf of a writer, because `flock` has no timeout."""

    def __init__(self, file: int, granted: threading.Event) -> None:
        super().__init__(name="reliamq waits for SQLite", daemon=True)
        # The lock lasts until both descriptors are closed, so it is released immediately if the writer stopped waiting
        self._file = os.dup(file)
        self._granted = granted
        self._close = _closer(self, self._file)

    def run(self) -> None:
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX)
        finally:
            self._close()
            self._granted.set()


def _closer(owner: object, file: int) -> weakref.finalize[..., object]:
    """Return a function that closes a descriptor once. It also runs when the owner is collected, and after a fork."""
    close = _closers[owner] = weakref.finalize(owner, os.close, file)
    close.atexit = False
    return close


def _close_all() -> None:
    for close in list(_closers.values()):
        close()


_closers: weakref.WeakKeyDictionary[object, weakref.finalize[..., object]] = weakref.WeakKeyDictionary()
if fcntl is not None:  # a forked child shares its parent's locks, and would hold them until it exits
    os.register_at_fork(after_in_child=_close_all)
