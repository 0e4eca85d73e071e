"""The asyncpg connection that the user's code receives. Each of its operations passes through the `Loan`."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Generator
from typing import Any

import asyncpg
from asyncpg.cursor import Cursor, CursorFactory, CursorIterator
from asyncpg.prepared_stmt import PreparedStatement
from asyncpg.transaction import Transaction

from reliamq.database.fence.loan import MUST_NOT_END, Loan
from reliamq.spi import TransactionRequired

__all__ = ["LentConnection"]

RESOURCES = {Cursor, CursorFactory, CursorIterator, PreparedStatement, Transaction}
"""The objects through which statements can be executed later."""
SQL_PARAMETERS = {
    **dict.fromkeys(("execute", "fetch", "fetchmany", "fetchrow", "fetchval"), "query"),
    **dict.fromkeys(("copy_from_query", "cursor", "prepare"), "query"),
    "executemany": "command",
}
"""The name of the first parameter of each method that takes SQL. Instrumentation may hide the signatures."""
REFUSED = {"close", "reset", "terminate"}


class LentConnection(asyncpg.Connection):  # type: ignore[misc]  # asyncpg has no type hints
    """Forwards each public method to a pooled connection, for the duration of a loan."""

    __slots__ = ("_reliamq_loan", "_reliamq_target")

    def __init__(self, connection: Any, loan: Loan) -> None:
        self._reliamq_target = connection
        self._reliamq_loan = loan

    def __del__(self) -> None:
        """Leave the connection open, because it belongs to the pool."""

    def is_closed(self) -> bool:
        return self._reliamq_loan.is_over or bool(self._reliamq_target.is_closed())


class _LentResource:
    """Forwards to a cursor, a prepared statement or a savepoint, for the duration of a loan."""

    __slots__ = ("_loan", "_target")

    def __init__(self, target: Any, loan: Loan) -> None:
        self._target = target
        self._loan = loan

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._target, name)
        if not callable(method):
            return method
        if inspect.iscoroutinefunction(inspect.unwrap(method)):
            return lambda *args, **kwargs: _run(self._loan, method, args, kwargs)
        return lambda *args, **kwargs: _call(self._loan, method, args, kwargs)

    def __await__(self) -> Generator[Any, None, Any]:
        return _run(self._loan, lambda: self._target, (), {}).__await__()

    def __aiter__(self) -> Any:
        return _call(self._loan, self._target.__aiter__, (), {})

    async def __anext__(self) -> Any:
        return await _run(self._loan, self._target.__anext__, (), {})

    async def __aenter__(self) -> Any:
        return await _run(self._loan, self._target.__aenter__, (), {})

    async def __aexit__(self, *exc_info: object) -> Any:
        return await _run(self._loan, self._target.__aexit__, exc_info, {})


def _call(loan: Loan, method: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    loan.check_not_over()
    result = method(*args, **kwargs)
    if inspect.iscoroutine(result):  # instrumentation has wrapped the method in a plain function
        return _run(loan, lambda: result, (), {})
    return _LentResource(result, loan) if type(result) in RESOURCES else result


async def _run(loan: Loan, method: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    with loan:  # here, because a coroutine may start long after it was created
        result = await method(*args, **kwargs)
    return _LentResource(result, loan) if type(result) in RESOURCES else result


def _forwarding(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the method of `LentConnection` that replaces one of asyncpg."""
    sql_parameter = SQL_PARAMETERS.get(name)

    def checked(loan: Loan, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, ...]:
        if name in REFUSED:
            raise TransactionRequired(MUST_NOT_END)
        if sql_parameter is not None and args:
            return (loan.checked(args[0], args), *args[1:])
        if sql_parameter is not None and sql_parameter in kwargs:
            kwargs[sql_parameter] = loan.checked(kwargs[sql_parameter])
        return args

    def call(self: LentConnection, /, *args: Any, **kwargs: Any) -> Any:
        loan = self._reliamq_loan
        return _call(loan, getattr(self._reliamq_target, name), checked(loan, args, kwargs), kwargs)

    async def run(self: LentConnection, /, *args: Any, **kwargs: Any) -> Any:
        loan = self._reliamq_loan
        return await _run(loan, getattr(self._reliamq_target, name), checked(loan, args, kwargs), kwargs)

    return run if inspect.iscoroutinefunction(function) else call


def _forward_public_methods() -> None:
    for name, member in vars(asyncpg.Connection).items():
        if callable(member) and not name.startswith("_") and name not in vars(LentConnection):
            setattr(LentConnection, name, _forwarding(name, member))


_forward_public_methods()
