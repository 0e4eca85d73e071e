"""Prevents a Django handler from ending its transaction, which reliamq commits together with the processed id.

An `atomic()` that an earlier handler left open in a generator exits when Python garbage-collects the generator. Django
then ends the innermost block of whichever thread is running, and that may be the transaction of another message.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

from reliamq.database.transaction_control import ends_transaction
from reliamq.spi import TransactionRequired

__all__ = ["ADVICE", "ENDED", "fenced"]

ADVICE = "Raise an exception to roll back; put transaction.atomic() around a part that may fail by itself"
ENDED = "the transaction was rolled back by the end of an atomic() that a handler had left open, as in a generator"


@contextmanager
def fenced(connection: Any) -> Iterator[None]:
    """Prevent commits on a connection during the block, which must run inside the outermost `atomic()`."""
    check = partial(_check_statement, connection.atomic_blocks[0])
    scripts = _deny_sqlite_commits(connection) if connection.vendor == "sqlite" else nullcontext()
    with connection.execute_wrapper(check), scripts, _replace_commit_with_rollback(connection):
        yield


def _check_statement(block: object, run: Callable[..., object], sql: object, *more: Any) -> object:
    """Run a statement. Raise TransactionRequired if it would end the transaction of `block`, or run outside it."""
    connection = more[-1]["connection"]
    if block not in connection.atomic_blocks:
        raise TransactionRequired(ENDED)
    if ends_transaction(str(sql), connection.vendor):
        raise TransactionRequired(
            f"a handler must not end its transaction: reliamq commits it together with the processed id. {ADVICE}"
        )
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
