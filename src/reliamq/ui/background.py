"""Runs the work that outlives a request."""

from __future__ import annotations

import asyncio
import contextvars
import logging
from collections.abc import Awaitable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar

import anyio

from reliamq.runtime.errors import summarize_error
from reliamq.runtime.tasks import end_tasks, run_shielded

__all__ = ["Background", "in_time", "in_words", "unhurried"]

logger = logging.getLogger("reliamq.ui")
CLOSE_SECONDS = 20.0  # a cancelled replay still removes the dead letters that it has sent
PATIENCE_SECONDS, GRACE_SECONDS = 60.0, 3.0
T = TypeVar("T")


class Background:
    """Owns tasks.  They are in no task group, because a mounted application gets no lifespan that could hold one."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run work as a task that belongs to no request, and to no request's trace."""
        task = asyncio.create_task(work, context=contextvars.Context())
        self._tasks.add(task)
        task.add_done_callback(self._note_end)
        return task

    def _note_end(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.error("a task of the page has failed", exc_info=error)

    async def aclose(self) -> None:
        """Cancel all tasks once, and wait for them.  Only a task that does not end is cancelled again."""
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=CLOSE_SECONDS)
        await end_tasks(set(self._tasks))


async def unhurried(work: Awaitable[T]) -> T:
    """Await work on a database.  Cancelled: the work has three more seconds, and is only then cancelled itself."""
    # If aiosqlite is cancelled while it connects or closes, it leaves a thread or a task for which nobody can wait
    task = asyncio.ensure_future(work)
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        with suppress(Exception):  # the caller gets its cancellation, and wants neither the answer nor the error
            await run_shielded(asyncio.wait_for(task, GRACE_SECONDS))
        raise


async def in_time(work: Awaitable[T]) -> T:
    """Do what `unhurried` does, but raise TimeoutError after a minute, because a server may be silent."""
    with anyio.move_on_after(PATIENCE_SECONDS):
        return await unhurried(work)
    raise TimeoutError(f"there was no answer in {PATIENCE_SECONDS:g} s")


def in_words(error: BaseException) -> str:
    """Return the first cause of an error in one line, for a page."""
    return in_words(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else summarize_error(error)
