"""Gives `await outbox.add(…)` a helpful error. Python's own error only says that a `str` cannot be awaited.

Results are ordinary strings and lists unless the caller is about to await them. An id that always had `__await__`
would be awaited by frameworks that test a result with `inspect.isawaitable`, and rejected by some JSON encoders.
"""

from __future__ import annotations

import inspect
from opcode import opmap
from typing import NoReturn, TypeVar, cast

__all__ = ["explain_if_awaited"]

T = TypeVar("T")
CACHE = opmap["CACHE"]
GET_AWAITABLE = opmap["GET_AWAITABLE"]
ADVICE = "outbox.{}() is not a coroutine function, because it only adds to the session; remove 'await'"


class _AwaitedId(str):
    __slots__ = ()

    def __await__(self) -> NoReturn:
        raise TypeError(ADVICE.format("add"))


class _AwaitedIds(list[str]):
    def __await__(self) -> NoReturn:
        raise TypeError(ADVICE.format("add_all"))


def explain_if_awaited(result: T) -> T:
    """Return `result`, or an equal value that raises a helpful error if the function's caller is about to await it."""
    frame = inspect.currentframe()
    function = frame and frame.f_back
    caller = function and function.f_back
    del frame  # a frame that refers to itself would stay until the garbage collector runs
    if caller is None or not caller.f_code.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR):
        return result

    code = caller.f_code.co_code
    offset = caller.f_lasti + 2
    while offset < len(code) and code[offset] == CACHE:
        offset += 2
    if offset >= len(code) or code[offset] != GET_AWAITABLE:
        return result

    return cast("T", _AwaitedId(result) if isinstance(result, str) else _AwaitedIds(cast("list[str]", result)))
