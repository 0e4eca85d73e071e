"""Background tasks that outlive a request, and timeouts for calls to the broker and the database."""

from __future__ import annotations

import asyncio
import contextvars
import logging
from collections.abc import Awaitable, Coroutine
from contextlib import suppress
from typing import Any

import anyio

from reliamq.runtime.errors import summarize_error
from reliamq.runtime.tasks import end_tasks, run_shielded

__all__ = ["BackgroundTasks", "describe_cause", "with_grace_period", "with_timeout"]

logger = logging.getLogger("reliamq.ui")

CLOSE_SECONDS = 20.0  # a cancelled replay still deletes the dead letters that it has sent
TIMEOUT_SECONDS = 60.0
GRACE_SECONDS = 3.0


class BackgroundTasks:
    """Owns the dashboard's tasks. There is no task group, because a mounted ASGI application gets no lifespan."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `work` in a task with an empty context, so that it is not part of the current request's trace."""
        task = asyncio.create_task(work, context=contextvars.Context())
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.error("a background task of the dashboard failed", exc_info=error)

    async def aclose(self) -> None:
        """Cancel all tasks once, and wait for them. A task is cancelled again only if it does not finish in time."""
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=CLOSE_SECONDS)
        await end_tasks(set(self._tasks))


async def with_grace_period[T](work: Awaitable[T]) -> T:
    """Await a database call. If the caller is cancelled, the call gets three more seconds before it is cancelled."""
    # Cancelling aiosqlite while it connects or closes leaks a thread or a task
    task = asyncio.ensure_future(work)
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        with suppress(Exception):  # the caller gets its cancellation, and has no use for the result or the error
            await run_shielded(asyncio.wait_for(task, GRACE_SECONDS))
        raise


async def with_timeout[T](work: Awaitable[T]) -> T:
    """Like `with_grace_period`, but raise TimeoutError after a minute, because a server may never respond."""
    with anyio.move_on_after(TIMEOUT_SECONDS):
        return await with_grace_period(work)
    raise TimeoutError(f"no response within {TIMEOUT_SECONDS:g} s")


def describe_cause(error: BaseException) -> str:
    """Summarize an error in one line. For an exception group, summarize its first leaf."""
    return describe_cause(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else summarize_error(error)
