"""A timeout for an operation of many round trips, which tells a slow server from a silent one."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass

__all__ = ["inactivity_timeout", "note_reply"]

MAX_SECONDS = 100.0
"""Replies do not extend a timeout beyond this, because they may all be errors that the client retries."""


@dataclass(slots=True)
class _Activity:
    replied_at: float


_enclosing = ContextVar[tuple[_Activity, ...]]("reliamq inactivity timeouts", default=())


def note_reply() -> None:
    """Restart the inactivity timeouts around the current task. A client calls this when its server has replied."""
    for activity in _enclosing.get():
        activity.replied_at = time.monotonic()


@asynccontextmanager
async def inactivity_timeout(seconds: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but each reply to the block, or to a task that it has created, restarts the timeout."""
    loop = asyncio.get_running_loop()
    started_at = time.monotonic()
    activity = _Activity(started_at)
    timer: asyncio.TimerHandle

    def check(known_reply_at: float) -> None:
        nonlocal timer
        left = min(activity.replied_at + seconds, started_at + MAX_SECONDS) - time.monotonic()
        if activity.replied_at > known_reply_at and left > 0:
            timer = loop.call_later(left, check, activity.replied_at)
        else:
            timeout.reschedule(loop.time())

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_later(seconds, check, started_at)
        token = _enclosing.set((*_enclosing.get(), activity))
        try:
            yield
        finally:
            timer.cancel()
            _enclosing.reset(token)
