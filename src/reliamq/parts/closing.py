"""Opens a broker's client completely or not at all.  Closes it in limited time, even when the task was cancelled."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any

from reliamq.runtime.tasks import background_tasks, end_tasks, keep_until_it_ends, run_shielded

__all__ = [
    "CLOSE_SECONDS",
    "close_in_time",
    "end_tasks",
    "keep_until_it_ends",
    "running_beside",
    "start_whole",
    "to_its_end",
]

logger = logging.getLogger("reliamq.backends")
CLOSE_SECONDS = 5.0

# Released names
running_beside = background_tasks
to_its_end = run_shielded


async def start_whole(
    starting: Coroutine[Any, Any, None], close: Callable[[], Coroutine[Any, Any, None]], what: str
) -> None:
    """Run `starting`, which connects a client.  Raises its errors; then the caller must close the client.

    close: returns a coroutine that closes the client.  what: the name of the client, for the log.
    Cancelled: the client connects all the same, and is then closed, because otherwise a connection could stay open.
    If this takes longer than 5 seconds, it goes on in the background.
    """
    task = asyncio.ensure_future(starting)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await close_in_time(_close_after(task, close), what)
        raise


async def _close_after(starting: asyncio.Task[None], close: Callable[[], Coroutine[Any, Any, None]]) -> None:
    try:
        await asyncio.wait({starting})
        if not starting.cancelled() and (error := starting.exception()) is not None:
            logger.debug("a connection attempt has failed after its caller was cancelled: %r", error)
    finally:  # even if the event loop ends
        await close()


async def close_in_time(closing: Coroutine[Any, Any, None], what: str) -> None:
    """Close a client, and wait up to 5 seconds for it.  what: the name of the client, for the log.

    After that the client goes on closing by itself, because cancelling it would leave tasks and connections behind.
    Errors of the client are logged and not raised.
    """
    task = asyncio.ensure_future(closing)
    keep_until_it_ends(task)
    await run_shielded(asyncio.wait({task}, timeout=CLOSE_SECONDS))
    if not task.done():
        logger.warning("%s has not closed within %s s; it goes on doing so", what, CLOSE_SECONDS)
