"""Lets the writers of a SQLite file wait in a queue of the kernel, on the file `<path>-lock`.

In SQLite a waiting writer sleeps and tries again, so it wakes too late, and a writer without pauses starves it.
The queue only saves time.  SQLite's own lock still decides who writes, so programs that know no queue work beside it.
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
"""After this time in the queue a writer tries SQLite's lock too, because the process before it may be frozen."""


class QueueingConnection(sqlite3.Connection):
    """A connection that waits for its turn when it executes `BEGIN_WRITING`, and ends the turn with the transaction.

    If that statement fails, the connection keeps its place for the next try, until it is rolled back or closed.
    """

    _turn: Turn | None = None
    _last_turn: Turn | None = None

    def execute(self, sql: str, parameters: Any = (), /) -> sqlite3.Cursor:
        if sql == BEGIN_WRITING and self._queue is not None:
            self._wait_in(self._queue)
        return super().execute(sql, parameters)

    def commit(self) -> None:
        super().commit()  # if this fails, a rollback follows
        self._end_turn()

    def rollback(self) -> None:
        try:
            super().rollback()
        finally:
            self._end_turn()

    def close(self) -> None:
        try:
            # Closing rolls back too, but only when the last cursor is gone, and a traceback may keep one for long
            with suppress(sqlite3.Error):  # for example, it is closed already
                super().rollback()
            super().close()
        finally:
            self._end_turn()

    @cached_property
    def _queue(self) -> str | None:
        """The path of the file for the queue; None: there is no queue, for example for a database in memory."""
        cursor = self.cursor()
        cursor.row_factory = None
        (_, _, path), *_ = cursor.execute("PRAGMA database_list").fetchall()
        # With gevent or eventlet a thread may be no real one, and its wait in the kernel would stop the whole process
        can_wait = fcntl is not None and sys.modules.keys().isdisjoint(("gevent.monkey", "eventlet.patcher"))
        return f"{os.fsdecode(path)}-lock" if path and can_wait else None

    def _wait_in(self, queue: str) -> None:
        # A turn that ended before it came still has its thread.  Behind a frozen process such threads would pile up
        if self._last_turn is not None and not self._last_turn.wait(QUEUE_SECONDS):
            return
        try:
            self._turn = self._turn or Turn(queue)
        except (OSError, RuntimeError) as error:  # the second: no thread can be started
            logger.warning("a connection to SQLite waits for other writers without a queue, which is slower: %s", error)
            self._queue = None
        else:
            self._turn.wait(QUEUE_SECONDS)

    def _end_turn(self) -> None:
        turn, self._turn = self._turn, None
        if turn is not None:
            turn.end()
            self._last_turn = turn


class Turn:
    """A place in the queue, until `end` is called or the process dies.  Raises OSError if the file takes no lock."""

    def __init__(self, path: str) -> None:
        file = os.open(path, os.O_RDONLY | os.O_CREAT, 0o666)  # another user may have made it, and a reader can lock
        self.end, self._has_come = _closer(self, file), threading.Event()
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            _Waiter(file, self._has_come).start()
        else:
            self._has_come.set()

    def wait(self, seconds: float) -> bool:
        """Wait until the turn has come, but no longer than `seconds`.  Return whether it has come."""
        return self._has_come.wait(seconds)


class _Waiter(threading.Thread):
    """Waits for the lock of a file in place of the writer, because such a wait has no time limit."""

    def __init__(self, file: int, has_come: threading.Event) -> None:
        super().__init__(name="reliamq waits for SQLite", daemon=True)
        # The lock lasts until both descriptors are closed.  So it is free again at once if the writer has given up
        self._file, self._has_come = os.dup(file), has_come
        self._close = _closer(self, self._file)

    def run(self) -> None:
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX)
        finally:
            self._close()
            self._has_come.set()


def _closer(owner: object, file: int) -> weakref.finalize[..., object]:
    """Return a function that closes a descriptor once.  It is also called when the owner is gone, or after a fork."""
    close = _closers[owner] = weakref.finalize(owner, os.close, file)
    close.atexit = False
    return close


def _close_all() -> None:
    for close in list(_closers.values()):
        close()


_closers: weakref.WeakKeyDictionary[object, weakref.finalize[..., object]] = weakref.WeakKeyDictionary()
if fcntl is not None:  # a forked child shares the locks of its parent, and would keep them as long as it lives
    os.register_at_fork(after_in_child=_close_all)
