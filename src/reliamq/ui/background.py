"""Runs the work that outlives a request."""

from __future__ import annotations

import asyncio
import contextvars
import logging
from collections.abc import Coroutine
from typing import Any

from reliamq.app.tenants.listing import in_one_line
from reliamq.parts.closing import end_tasks

__all__ = ["Background", "in_words"]

logger = logging.getLogger("reliamq.ui")
CLOSE_SECONDS = 20.0  # a cancelled replay still removes the dead letters that it has sent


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


def in_words(error: BaseException) -> str:
    """Return the first cause of an error in one line, for a page."""
    return in_words(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else in_one_line(error)
