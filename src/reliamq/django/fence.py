"""Applies the commit fence, which `reliamq.database.fence` describes, to a Django handler's `atomic()` block.

An `atomic()` that an earlier handler left open in a generator exits when Python garbage-collects the generator. Django
then ends the innermost block of whichever thread is running, and that may be the transaction of another message.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

from reliamq.database.fence.dbapi import CommitFence, allow_driver_commit, refuse_driver_commit
from reliamq.database.scanner import text_of
from reliamq.django.statements import execute_text
from reliamq.spi import ProcessedId, TransactionRequired

__all__ = ["ADVICE", "ENDED", "fenced"]

ADVICE = "Raise an exception to roll back; put transaction.atomic() around a part that may fail by itself"
ENDED = "the transaction was rolled back by the end of an atomic() that a handler had left open, as in a generator"


@contextmanager
def fenced(connection: Any, identity: ProcessedId, has_id: Callable[[], bool]) -> Iterator[CommitFence]:
    """Prevent commits on a connection during the block, which must run inside the outermost `atomic()`."""
    driver = connection.connection
    fence = CommitFence(identity, connection.vendor, driver, partial(execute_text, connection), has_id)
    check = partial(_check_statement, fence, connection.atomic_blocks[0])
    scripts = _deny_sqlite_commits(connection) if connection.vendor == "sqlite" else nullcontext()

    refuse_driver_commit(driver)
    connection.execute_wrappers.append(check)  # `execute_wrapper()` would instead remove one that the handler has left
    try:
        with scripts, _replace_commit_with_rollback(connection):
            yield fence
    finally:
        connection.execute_wrappers[:] = [wrapper for wrapper in connection.execute_wrappers if wrapper is not check]
        allow_driver_commit(driver)


def _check_statement(fence: CommitFence, block: object, run: Callable[..., object], sql: object, *more: Any) -> object:
    """Run a statement. Raise TransactionRequired if it would end the transaction of `block`, or run outside it."""
    connection = more[-1]["connection"]
    if block not in connection.atomic_blocks:
        raise TransactionRequired(ENDED)
    fence.check_statement(text_of(sql, connection.connection))
    return run(sql, *more)


@contextmanager
def _replace_commit_with_rollback(connection: Any) -> Iterator[None]:
    # Raising would not work: `atomic()` then turns autocommit back on, which makes MySQL and SQLite commit
    connection.commit = connection.rollback
    try:
        yield
    finally:
        del connection.commit


@contextmanager
def _deny_sqlite_commits(connection: Any) -> Iterator[None]:
    """Make SQLite itself reject commits, because `executescript` commits first without Django noticing."""
    driver = connection.connection
    driver.set_authorizer(_authorize_all_but_commit)
    try:
        yield
    finally:
        if connection.connection is driver and not connection.closed_in_transaction:
            driver.set_authorizer(None)


def _authorize_all_but_commit(action: int, what: str | None, *_: object) -> int:
    return sqlite3.SQLITE_DENY if (action, what) == (sqlite3.SQLITE_TRANSACTION, "COMMIT") else sqlite3.SQLITE_OK
