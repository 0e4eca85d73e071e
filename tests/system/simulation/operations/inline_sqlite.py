"""Runs aiosqlite without threads, so that statements have a repeatable order and cost less."""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections.abc import Callable

import aiosqlite
import pytest
from sqlalchemy.sql import ClauseElement
from sqlalchemy.util import LRUCache

from reliamq.database.sqlite.configuration import BUSY_SECONDS
from reliamq.parts._write_lock import WriteLock

COMMIT_SECONDS = 0.002
LOCK_POLL_SECONDS = 0.01

_compile = ClauseElement._compile_w_cache
_compiled = LRUCache(2000)
_dialects = {}


def run_sqlite_inline(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(aiosqlite.core, "Thread", _NoThread)
    patch.setattr(aiosqlite.core, "SimpleQueue", _InlineQueue)
    patch.setattr(aiosqlite.Connection, "_execute", _execute)
    patch.setattr(WriteLock, "request", lambda *_: None)
    patch.setattr("reliamq.database.sqlite.configuration._set_pragma", lambda *_: None)  # busy timeouts and fsync
    patch.setattr(ClauseElement, "_compile_w_cache", _compile_once)


class _NoThread:
    def __init__(self, **_: object) -> None:
        pass

    def start(self) -> None:
        pass

    def is_alive(self) -> bool:
        return False


class _InlineQueue:
    def put_nowait(self, call: tuple[asyncio.Future | None, Callable[[], object]]) -> None:
        future, function = call
        result = function()
        if future is not None:
            future.set_result(result)


async def _execute(connection: aiosqlite.Connection, function: Callable, *arguments, **options):
    """Call SQLite. Other tasks run while it is locked, and after each commit."""
    if not connection._running or not connection._connection:
        raise ValueError("Connection closed")

    arguments = [_without_busy_timeout(argument) for argument in arguments]
    deadline = time.monotonic() + BUSY_SECONDS
    while True:
        try:
            result = function(*arguments, **options)
            break
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_BUSY or time.monotonic() > deadline:
                raise
        await asyncio.sleep(LOCK_POLL_SECONDS)

    if connection._connection.commit in (function, *arguments):
        await asyncio.sleep(COMMIT_SECONDS)
    return result


def _without_busy_timeout(argument: object) -> object:
    """SQLite's own wait would also block the task that holds the lock."""
    is_timeout = isinstance(argument, str) and argument.startswith("PRAGMA busy_timeout")
    return "PRAGMA busy_timeout = 0" if is_timeout else argument


def _compile_once(statement: ClauseElement, dialect, **options):
    """Share the compiled statements among all engines, of which a run opens hundreds."""
    options["compiled_cache"] = _compiled
    return _compile(statement, _dialects.setdefault(type(dialect), dialect), **options)
