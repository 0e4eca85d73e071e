"""Runs a coroutine in its own `contextvars.Context`, without creating a task for it."""

from __future__ import annotations

import types
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context
from typing import Any

__all__ = ["run_in_context"]


@types.coroutine
def run_in_context[T](context: Context, coroutine: Coroutine[Any, Any, T]) -> Generator[Any, Any, T]:
    """Await a coroutine in the current task, with `context` as its current context.

    A task per attempt would isolate context variables too, but costs extra iterations of the event loop for each
    message. Results, exceptions and cancellations pass through as they do with a plain `await`.

    Args:
        context: Receives the changes that the coroutine makes to context variables. It must not be in use elsewhere.
        coroutine: A coroutine that has not started.

    Returns:
        The result of the coroutine.
    """
    resume: Callable[[Any], Any] = coroutine.send
    value: Any = None

    while True:
        try:
            awaited = context.run(resume, value)
        except StopIteration as finished:
            result: T = finished.value
            return result
        finally:
            value = None  # an exception would otherwise form a reference cycle with this frame

        try:
            value = yield awaited
            resume = coroutine.send
        except BaseException as error:
            value = error
            resume = coroutine.throw
