"""A SQLite connection whose write transactions queue for the file's `WriteLock`."""

from __future__ import annotations

import logging
import os
import sqlite3
import sys
from contextlib import suppress
from typing import Any

from reliamq.parts._write_lock import WriteLock

__all__ = ["BEGIN_WRITING", "QueueingConnection"]

logger = logging.getLogger("reliamq.database")
BEGIN_WRITING = "BEGIN IMMEDIATE"
QUEUE_SECONDS = 0.1
"""After this long in the queue, a writer also tries SQLite's lock, because the lock holder may be frozen."""
NO_LOCK = WriteLock(None)


class QueueingConnection(sqlite3.Connection):
    """A connection that acquires the file lock when it executes `BEGIN_WRITING`, and releases it with the transaction.

    If that statement fails, the connection keeps its place in the queue for a retry, until it is rolled back or closed.
    """

    _lock = NO_LOCK
    _has_chosen_lock = False

    def execute(self, sql: str, parameters: Any = (), /) -> sqlite3.Cursor:
        if sql == BEGIN_WRITING:
            self._request_lock()
        return super().execute(sql, parameters)

    def commit(self) -> None:
        super().commit()  # if this fails, a rollback follows
        self._lock.release()

    def rollback(self) -> None:
        try:
            super().rollback()
        finally:
            self._lock.release()

    def close(self) -> None:
        try:
            # Closing also rolls back, but only after the last cursor is gone, and a traceback can keep a cursor alive
            with suppress(sqlite3.Error):  # for example, the connection is already closed
                super().rollback()
            super().close()
        finally:
            self._lock.close()

    def _request_lock(self) -> None:
        if not self._has_chosen_lock:
            self._lock = self._choose_lock()
            self._has_chosen_lock = True

        try:
            self._lock.request(QUEUE_SECONDS)
        except (OSError, RuntimeError) as error:
            logger.warning("a connection to SQLite waits for other writers without a queue, which is slower: %s", error)
            self._lock.close()
            self._lock = NO_LOCK

    def _choose_lock(self) -> WriteLock:
        cursor = self.cursor()
        cursor.row_factory = None
        (_, _, path), *_ = cursor.execute("PRAGMA database_list").fetchall()  # an in-memory database has no path

        # With gevent or eventlet, a thread may be a greenlet, whose wait in the kernel would block the whole process
        can_wait = sys.modules.keys().isdisjoint(("gevent.monkey", "eventlet.patcher"))
        return WriteLock(os.fsdecode(path)) if path and can_wait else NO_LOCK
