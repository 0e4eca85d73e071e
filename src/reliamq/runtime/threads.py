"""Selects the thread in which a worker calls the user's plain `def` functions."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Executor
from contextvars import ContextVar, copy_context
from typing import Any

import anyio
import anyio.from_thread
import anyio.to_thread

__all__ = ["executor_of_test", "run_abandonable", "run_from_thread", "run_in_thread"]


executor_of_test: ContextVar[Executor | None] = ContextVar("executor of the test", default=None)
"""Set in the synchronous test harness. It runs functions in the test's thread, which owns the test's connection."""
_loop_of_test: ContextVar[asyncio.AbstractEventLoop | None] = ContextVar("loop of the test", default=None)


def run_in_thread[T](function: Callable[..., T], *arguments: object, limiter: anyio.CapacityLimiter) -> Awaitable[T]:
    """Call a function in a thread, with a copy of the context. After a cancellation, the thread keeps running."""
    executor = executor_of_test.get()
    if executor is None:
        return run_abandonable(function, *arguments, limiter=limiter)

    loop = asyncio.get_running_loop()
    context = copy_context()
    context.run(_loop_of_test.set, loop)
    return loop.run_in_executor(executor, context.run, function, *arguments)


async def run_abandonable[T](
    function: Callable[..., T], *arguments: object, limiter: anyio.CapacityLimiter | None = None
) -> T:
    """Call a function in a thread. A cancellation abandons the thread, and frees its place in the limiter."""
    # From anyio 4.17 on, an abandoned thread keeps its token, so hung threads would block all later calls
    async with limiter or anyio.to_thread.current_default_thread_limiter():
        own_limiter = anyio.CapacityLimiter(1)
        return await anyio.to_thread.run_sync(function, *arguments, abandon_on_cancel=True, limiter=own_limiter)


def run_from_thread[T](function: Callable[..., Coroutine[Any, Any, T]], *arguments: object) -> T:
    """Await a function in the worker's event loop, from a function that `run_in_thread` has called."""
    loop = _loop_of_test.get()
    if loop is None:
        return anyio.from_thread.run(function, *arguments)
    return asyncio.run_coroutine_threadsafe(function(*arguments), loop).result()
