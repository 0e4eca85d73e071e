"""Native connections of psycopg, async and synchronous."""

from __future__ import annotations

import inspect
import socket
import sys
from collections.abc import Callable, Generator
from contextlib import suppress
from functools import lru_cache
from types import FrameType
from typing import Any, NoReturn

import anyio
import psycopg
from psycopg import sql
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from reliamq.database.native.link import ROLLBACK_SECONDS, Link
from reliamq.database.native.loan import MUST_NOT_END, Loan
from reliamq.spi import TransactionRequired

__all__ = ["AsyncPsycopgLink", "PsycopgLink"]

NO_PGCONN = (
    "connection.pgconn is not available, because commands that are sent through it could end reliamq's transaction. "
    "Use connection.execute() for statements, and connection.info for the state of the connection"
)


class _PsycopgLink(Link):
    _loan: Loan | None = None
    _is_shut_down = False

    def is_idle(self) -> bool:
        pgconn = self.connection.pgconn
        return not self._is_shut_down and bool(
            pgconn.transaction_status == TransactionStatus.IDLE and not pgconn.pipeline_status
        )

    def is_busy(self) -> bool:
        pgconn = self.connection.pgconn
        if self.is_closed():
            return False
        return bool(pgconn.transaction_status == TransactionStatus.ACTIVE or pgconn.pipeline_status)

    def is_closed(self) -> bool:
        return self._is_shut_down or bool(self.connection.closed)

    def close(self) -> None:
        if self._loan is None or not self._loan.running:
            self.connection.pgconn.finish()
            return

        # Another task or thread is waiting on the descriptor, so its number must not be reused until that has failed
        self._is_shut_down = True
        self._loan.on_idle = self.close
        with (
            suppress(OSError, psycopg.OperationalError),  # the connection is lost already
            socket.socket(fileno=socket.dup(self.connection.fileno())) as duplicate,
        ):
            duplicate.shutdown(socket.SHUT_RDWR)

    def _copy(self, connection_class: type, loan: Loan) -> Any:
        """Return a shallow copy of the connection. Its cursors refer to the copy, and so does a new `row_factory`."""
        self._loan = loan
        lent: Any = object.__new__(connection_class)
        vars(lent).update(vars(self.connection), _reliamq_loan=loan)
        return lent


class AsyncPsycopgLink(_PsycopgLink):
    """A `psycopg.AsyncConnection`."""

    async def set_up(self) -> None:
        self.connection.add_notice_handler(self.cancelled_wait.note_psycopg)
        await self.connection.set_autocommit(True)

    async def execute(self, text: str) -> str:
        cursor = await self.connection.execute(text, prepare=False)
        return str(cursor.statusmessage)

    async def show(self, setting: str) -> str:
        cursor = await self.connection.cursor(row_factory=tuple_row).execute(f"SHOW {setting}", prepare=False)
        return str((await cursor.fetchone())[0])

    async def roll_back(self) -> None:
        with anyio.move_on_after(ROLLBACK_SECONDS, shield=True):
            await self.connection.rollback()

    def lend(self, loan: Loan) -> Any:
        return self._copy(LentAsyncConnection, loan)


class PsycopgLink(_PsycopgLink):
    """A `psycopg.Connection`. Its coroutines block."""

    async def set_up(self) -> None:
        self.connection.add_notice_handler(self.cancelled_wait.note_psycopg)
        self.connection.autocommit = True

    async def execute(self, text: str) -> str:
        return str(self.connection.execute(text, prepare=False).statusmessage)

    async def show(self, setting: str) -> str:
        cursor = self.connection.cursor(row_factory=tuple_row)  # a hook may have changed the default
        return str(cursor.execute(f"SHOW {setting}", prepare=False).fetchone()[0])

    async def roll_back(self) -> None:
        self.connection.rollback()

    def lend(self, loan: Loan) -> Any:
        return self._copy(LentConnection, loan)


def _refuse(*_: object, **__: object) -> NoReturn:
    raise TransactionRequired(MUST_NOT_END)


async def _refuse_async(*_: object, **__: object) -> NoReturn:
    raise TransactionRequired(MUST_NOT_END)


def _is_users_access(caller: FrameType) -> bool:
    """Return whether code outside psycopg reads `pgconn`. psycopg's C code accepts no proxy in its place."""
    if caller.f_globals.get("__name__", "").startswith("psycopg"):
        return False
    return "pgconn" in caller.f_code.co_names  # C code has no frame, and runs in that of a user's adapter


class _Lent:
    """What both lent connections share. psycopg sends every statement through their method `wait`."""

    _reliamq_loan: Loan

    def __del__(self) -> None:
        """Do not warn about the open connection, because it belongs to the pool."""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of psycopg at {id(self):#x}>"

    @property
    def pgconn(self) -> Any:
        self._reliamq_loan.check_not_over()
        if _is_users_access(sys._getframe(1)):
            raise TransactionRequired(NO_PGCONN)
        return vars(self)["pgconn"]

    @property
    def cursor_factory(self) -> Any:
        return _checking_cursor(vars(self)["cursor_factory"])

    @cursor_factory.setter
    def cursor_factory(self, cursor_class: type) -> None:
        vars(self)["cursor_factory"] = cursor_class

    @property
    def closed(self) -> bool:
        return self._reliamq_loan.is_over or vars(self)["pgconn"].status == psycopg.pq.ConnStatus.BAD


class LentAsyncConnection(_Lent, psycopg.AsyncConnection[Any]):  # type: ignore[misc,override]  # see `_Lent`
    """A pooled connection, for the duration of a loan."""

    commit = rollback = close = __aenter__ = _refuse_async

    async def wait(self, gen: Any, *args: Any, **kwargs: Any) -> Any:
        with self._reliamq_loan:
            _check_other_cursors(gen, self)
            return await super().wait(gen, *args, **kwargs)


class LentConnection(_Lent, psycopg.Connection[Any]):  # type: ignore[misc,override]  # see `_Lent`
    """A pooled connection, for the duration of a loan."""

    commit = rollback = close = __enter__ = _refuse

    def wait(self, gen: Any, *args: Any, **kwargs: Any) -> Any:
        with self._reliamq_loan:
            _check_other_cursors(gen, self)
            return super().wait(gen, *args, **kwargs)


def _check_other_cursors(operation: Generator[Any, Any, Any], connection: Any) -> None:
    """Check the SQL text of a cursor that bypasses `cursor_factory`, such as `ClientCursor(connection)`."""
    if not inspect.isgenerator(operation):
        return

    # psycopg has no hook for such a cursor. The operation has not started, so its locals are the method's arguments
    arguments = inspect.getgeneratorlocals(operation)
    query = arguments.get("query", arguments.get("statement"))
    if query is not None and not isinstance(arguments.get("self"), _Checking):
        _checked(query, connection)


def _checked(query: Any, connection: Any, parameters: object = None) -> Any:
    """Apply `Loan.checked` to any of psycopg's query types."""
    loan: Loan = connection._reliamq_loan
    if isinstance(query, str):
        return loan.checked(query, parameters)
    if isinstance(query, bytes):
        return loan.checked(query.decode("latin-1"), parameters).encode("latin-1")  # keeps every byte
    if isinstance(query, sql.Composable):
        return loan.checked(query.as_string(connection), parameters)

    # A template string, whose values are parameters or quoted
    loan.checked(" ".join(query.strings))
    return query + type(query)(loan.suffix)


def _checking(base: type, name: str, parameter: str = "query") -> Callable[..., Any]:
    """Return a cursor method that checks its SQL text, and then calls the method of `base`."""

    def method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        values = args[1] if len(args) > 1 else kwargs.get("params")
        if args:
            args = (_checked(args[0], self.connection, values), *args[1:])
        elif parameter in kwargs:
            kwargs[parameter] = _checked(kwargs[parameter], self.connection, values)
        return getattr(base, name)(self, *args, **kwargs)

    return method


class _Checking:
    """Marks the results of `_checking_cursor`."""

    __slots__ = ()


@lru_cache(maxsize=256)  # instrumentation creates a class for each connection
def _checking_cursor(base: type) -> type:
    """Return a subclass of a cursor class, whose methods check their SQL text."""
    if issubclass(base, _Checking):
        return base

    methods = {name: _checking(base, name) for name in ("execute", "executemany", "stream")}
    return type(base.__name__, (base, _Checking), {**methods, "copy": _checking(base, "copy", "statement")})
