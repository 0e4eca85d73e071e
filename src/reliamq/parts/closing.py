"""Opens and closes a broker's client in bounded time, without leaking connections on cancellation."""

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
    """Connect a client, shielded from cancellation.

    If connecting fails, the error propagates and the caller must close the client. If the call is cancelled, the client
    finishes connecting and is then closed, because a connection could otherwise stay open. If that takes longer than 5
    seconds, it continues in the background.

    Args:
        starting: The coroutine that connects the client.
        close: Returns a coroutine that closes the client.
        what: The name of the client, for the log.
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
    """Close a client, and wait for up to 5 seconds. Its errors are logged, not raised.

    After the timeout, closing continues in the background, because cancelling it would leak tasks and connections.

    Args:
        closing: The coroutine that closes the client.
        what: The name of the client, for the log.
    """
    task = asyncio.ensure_future(closing)
    keep_until_it_ends(task)
    await run_shielded(asyncio.wait({task}, timeout=CLOSE_SECONDS))
    if not task.done():
        logger.warning("%s has not closed within %s s; closing continues in the background", what, CLOSE_SECONDS)
