"""Engines whose transactions are savepoints on a connection that belongs to a test.

The substitution is below SQLAlchemy's `Connection`, so sessions, the inbox and the commit fence work as in production.
Neither a rollback nor an invalidation reaches the test's own transaction.
"""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable
from contextlib import closing
from itertools import count
from typing import Any, NoReturn

from sqlalchemy import Engine, NullPool
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database.dialect_hooks import copy_for_savepoints
from reliamq.database.fence.dbapi import MUST_NOT_END, allow_driver_commit
from reliamq.database.sqlalchemy_internals import BufferedAsyncCursor, await_in_listener
from reliamq.outbox.deferral.sessions import never_defer
from reliamq.spi import ConfigurationError, TransactionRequired

__all__ = ["SharedConnection"]

OVERLAP = (
    "two transactions overlap on the test's only connection; run them one after the other, or give the test harness an "
    "engine of a database file or server"
)
ONE_THREAD = (
    "async handlers, sagas and endpoints run in other threads than the test, which its SQLite connection refuses; "
    'create the engine with poolclass=StaticPool and connect_args={"check_same_thread": False}'
)
_numbers = count()


class SharedConnection:
    """Runs transactions on a DB-API connection: as savepoints while the test has a transaction, otherwise as real ones.

    Args:
        template: An engine with the connection's dialect. It is never connected.
        get_driver: Returns the DB-API connection.
        is_in_transaction: Returns whether the test has a transaction on it.
        schemas: The connection's `schema_translate_map`.

    Attributes:
        engine: The engine for threads.
        async_engine: The engine for coroutines. Its statements block the event loop.
    """

    def __init__(
        self,
        template: Engine,
        get_driver: Callable[[], Any],
        is_in_transaction: Callable[[], bool],
        schemas: object = None,
    ) -> None:
        self._schemas = schemas
        self.get_driver = get_driver
        self._dialect = template.dialect.name
        self._is_in_transaction = is_in_transaction
        self._savepoints: list[str] = []
        self._owns_transaction = False
        self.engine = self._create_engine(template, is_async=False)
        self.async_engine = AsyncEngine(self._create_engine(template, is_async=True))

    def begin(self) -> str:
        """Begin a transaction, and return its name."""
        if not self._savepoints:
            self._owns_transaction = not self._is_in_transaction()

            driver = self.get_driver()
            if self._dialect == "sqlite":  # its driver defers BEGIN, and releasing the first savepoint would commit
                needs_begin = not driver.in_transaction
            else:
                needs_begin = self._owns_transaction and self._is_autocommit
            if needs_begin:
                self._execute("BEGIN")

        name = f"reliamq_test_{next(_numbers)}"
        self._execute(f"SAVEPOINT {name}")
        self._savepoints.append(name)
        return name

    def commit(self, name: str) -> None:
        """Commit a transaction. After an error, the caller must roll it back."""
        if self._savepoints[-1:] != [name]:
            raise ConfigurationError(OVERLAP)

        if self._dialect == "postgresql":  # check deferred constraints as a commit would, but leave them deferred
            self._execute("SAVEPOINT reliamq_check", "SET CONSTRAINTS ALL IMMEDIATE", "ROLLBACK TO reliamq_check")
        self._release(name)

    def rollback(self, name: str) -> None:
        """Roll a transaction back, unless it has ended."""
        if name not in self._savepoints:
            return

        driver = self.get_driver()
        index = self._savepoints.index(name)
        if index == 0:  # a handler's connection that was invalidated has not removed its fence
            allow_driver_commit(driver)

        try:
            if self._dialect != "sqlite" or driver.in_transaction:  # SQLite ends the transaction after some errors
                self._execute(f"ROLLBACK TO SAVEPOINT {name}")
                self._release(name)
        finally:
            del self._savepoints[index:]

    def _release(self, name: str) -> None:
        if not self._owns_transaction or name != self._savepoints[0]:
            self._execute(f"RELEASE SAVEPOINT {name}")
        elif self._is_autocommit:
            self._execute("COMMIT")
        else:
            self.get_driver().commit()
        self._savepoints.remove(name)

    @property
    def _is_autocommit(self) -> bool:
        driver = self.get_driver()
        if hasattr(driver, "get_autocommit"):  # MySQL
            return bool(driver.get_autocommit())
        return getattr(driver, "autocommit", False) is True

    def _execute(self, *statements: str) -> None:
        try:
            cursor = self.get_driver().cursor()
        except sqlite3.ProgrammingError as error:
            if "same thread" not in str(error):
                raise
            raise ConfigurationError(ONE_THREAD) from error

        with closing(cursor):
            for statement in statements:
                cursor.execute(statement)

    def _create_engine(self, template: Engine, *, is_async: bool) -> Engine:
        # Not `create_engine`, which would set the connection up again, and lose options such as `json_serializer`
        dialect = copy_for_savepoints(template.dialect, self.get_driver, is_async=is_async)
        never_defer(dialect)

        def connect() -> Any:
            return _Checkout(self, is_async)

        pool = NullPool(connect, dialect=dialect)
        return Engine(pool, dialect, template.url, execution_options={"schema_translate_map": self._schemas})


class _Checkout:
    """A DB-API connection whose transaction begins with its first cursor."""

    def __init__(self, shared: SharedConnection, is_async: bool) -> None:
        self._shared = shared
        self._is_async = is_async
        self._name: str | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._shared.get_driver(), name)

    def cursor(self, *arguments: Any, **options: Any) -> Any:
        if self._is_async:  # so that lazy loading fails outside of `await`, as it does with an async driver
            await_in_listener(asyncio.sleep(0))

        self._name = self._name or self._shared.begin()
        cursor = self._shared.get_driver().cursor(*arguments, **options)
        return BufferedAsyncCursor(cursor) if self._is_async else cursor

    def commit_savepoint(self) -> None:
        try:
            if self._name is not None:
                self._shared.commit(self._name)
        finally:
            self.rollback()

    def commit(self) -> NoReturn:
        raise TransactionRequired(MUST_NOT_END)

    def rollback(self) -> None:
        name = self._name
        self._name = None
        if name is not None:
            self._shared.rollback(name)

    close = rollback
