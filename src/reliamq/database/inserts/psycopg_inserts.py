"""Executes INSERT statements on one connection of psycopg. `reliamq.database.inserts.direct` decides when."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from hashlib import sha256
from typing import Any, NamedTuple

import psycopg
from psycopg.adapt import PyFormat, Transformer
from psycopg.errors import InvalidSqlStatementName
from psycopg.pq import TransactionStatus
from sqlalchemy import Insert
from sqlalchemy.dialects.postgresql.psycopg import PGDialect_psycopg

from reliamq.database.inserts import pipelining
from reliamq.database.sqlalchemy_internals import await_in_listener

__all__ = ["PsycopgInserts"]

DIALECT = PGDialect_psycopg(paramstyle="numeric_dollar")  # type: ignore[no-untyped-call]  # not annotated there
UTF_8 = (b"UTF8", b"utf8")  # PgBouncer reports the client's spelling
PLAIN_CURSORS = (psycopg.Cursor, psycopg.AsyncCursor)


class CompiledInsert(NamedTuple):
    """A statement with `$1` placeholders.

    Attributes:
        text: The SQL.
        name: Its name as a prepared statement.
        parameters: The names of its parameters in their order, each with the value that the statement itself has bound.
    """

    text: str
    name: bytes
    parameters: Mapping[str, object]


@lru_cache(maxsize=256)
def _compile(statement: Insert, names: tuple[str, ...]) -> CompiledInsert:
    """Compile a statement for a row with these keys."""
    compiled: Any = statement.compile(dialect=DIALECT, column_keys=list(names))
    bound = compiled.params
    name = f"reliamq_{sha256(compiled.string.encode()).hexdigest()[:24]}"
    return CompiledInsert(compiled.string, name.encode(), {key: bound[key] for key in compiled.positiontup})


class PsycopgInserts:
    """The state of one connection, which is synchronous or belongs to an async engine.

    The constructor raises an exception if psycopg does not work as this class assumes.
    """

    def __init__(self, driver: Any) -> None:
        self._driver = driver
        self._is_async = isinstance(driver, psycopg.AsyncConnection)
        self._transformer = Transformer(driver)
        self._cursor: Any = psycopg.AsyncRawCursor(driver) if self._is_async else psycopg.RawCursor(driver)
        self._uses: dict[bytes, int] = {}  # by name, since the prepared statements may last have been deallocated

        pipelining.check_internals(driver)
        self._dump([1])

    def is_usable(self) -> bool:
        """Return False if psycopg would begin a transaction, or encode or execute a statement differently."""
        driver = self._driver
        return (
            driver.cursor_factory in PLAIN_CURSORS  # instrumentation replaces it
            and not driver.autocommit
            and driver.isolation_level is driver.read_only is driver.deferrable is None
            and not driver.closed
            and not driver.pgconn.pipeline_status
            and driver.pgconn.parameter_status(b"client_encoding") in UTF_8  # the dumpers are kept
        )

    def forget_prepared(self) -> None:
        """Note a rollback, after which psycopg may deallocate all prepared statements of the session."""
        self._uses.clear()

    def execute(self, insertion: Insert, row: Mapping[str, object]) -> None:
        """Execute a statement, together with BEGIN if it is the first of its transaction. Raises psycopg's errors."""
        statement = _compile(insertion, tuple(row))
        values = list({**statement.parameters, **row}.values())
        if self._driver.pgconn.transaction_status == TransactionStatus.IDLE:
            self._begin_with(statement, self._dump(values))
        elif self._is_async:  # psycopg prepares it, because a missing statement would now abort the caller's work
            await_in_listener(self._cursor.execute(statement.text, values))
        else:
            self._cursor.execute(statement.text, values)

    def _dump(self, values: list[object]) -> pipelining.Parameters:
        return self._transformer.dump_sequence(values, [PyFormat.TEXT] * len(values))

    def _begin_with(self, statement: CompiledInsert, parameters: pipelining.Parameters) -> None:
        driver = self._driver
        text = statement.text.encode()
        threshold = driver.prepare_threshold  # None behind a pooler
        uses = self._uses.get(statement.name, 0)

        if uses == threshold:
            pipelining.prepare(driver, text, statement.name)
        self._uses[statement.name] = uses + 1

        if threshold is not None and uses >= threshold:
            try:
                pipelining.begin_with(driver, text, statement.name, parameters)
                return
            except InvalidSqlStatementName:  # psycopg also deallocates after DROP, ALTER and its own savepoints
                self.forget_prepared()
            pipelining.roll_back(driver)

        pipelining.begin_with(driver, text, None, parameters)
