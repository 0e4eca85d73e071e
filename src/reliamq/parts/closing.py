"""Opens a broker's client completely or not at all.  Closes it in limited time, even when the task was cancelled."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Collection, Coroutine
from contextlib import asynccontextmanager
from typing import Any

import anyio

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
INSIST_SECONDS = 20.0
"""After this time a task is cancelled again.  Leaving a group takes less."""
_kept = set[asyncio.Task[Any]]()  # the event loop alone would let them be garbage-collected


async def start_whole(
    starting: Coroutine[Any, Any, None], close: Callable[[], Coroutine[Any, Any, None]], what: str
) -> None:
    """Run ``starting``, which connects a client.  Raises its errors; then the caller must close the client.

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


async def to_its_end(ending: Coroutine[Any, Any, object]) -> None:
    """Run a short coroutine to its end.  If the caller is cancelled meanwhile, raise CancelledError afterwards."""
    task = asyncio.ensure_future(ending)
    cancelled: asyncio.CancelledError | None = None
    with anyio.CancelScope(shield=True):  # a cancelled scope would cancel each wait anew
        while not task.done():
            try:
                await asyncio.wait({task})
            except asyncio.CancelledError as error:
                cancelled = error
    if cancelled is None:
        task.result()
    else:
        _note_failure(task)
        raise cancelled


async def end_tasks(tasks: Collection[asyncio.Task[Any]]) -> None:
    """Cancel tasks and wait until they have ended.  A task that goes on all the same is cancelled again."""
    # ``asyncio.wait_for`` swallows a cancellation before Python 3.12 if an answer comes at the same moment, and aiormq
    # may raise an error of the broker in its place
    left = set(tasks)
    while left:
        for task in left:
            task.cancel()
        _, left = await asyncio.wait(left, timeout=INSIST_SECONDS)


@asynccontextmanager
async def running_beside(*work: Coroutine[Any, Any, None], name: str | None = None) -> AsyncIterator[None]:
    """Run coroutines as tasks during the ``with`` block, and then end them.  name: of the tasks, for debugging.

    Unlike a task group, this leaves the errors of the block as they are, and only logs those of the tasks.
    """
    tasks = [asyncio.create_task(one, name=name) for one in work]
    for task in tasks:
        task.add_done_callback(_note_end)
    try:
        yield
    finally:
        with anyio.CancelScope(shield=True):
            await end_tasks(tasks)


def _note_end(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        logger.error("a task beside the work has failed", exc_info=error)


async def close_in_time(closing: Coroutine[Any, Any, None], what: str) -> None:
    """Close a client, and wait up to 5 seconds for it.  what: the name of the client, for the log.

    After that the client goes on closing by itself, because cancelling it would leave tasks and connections behind.
    Errors of the client are logged and not raised.
    """
    task = asyncio.ensure_future(closing)
    keep_until_it_ends(task)
    await to_its_end(asyncio.wait({task}, timeout=CLOSE_SECONDS))
    if not task.done():
        logger.warning("%s has not closed within %s s; it goes on doing so", what, CLOSE_SECONDS)


def keep_until_it_ends(task: asyncio.Task[Any]) -> None:
    """Let a task go on even if nobody waits for it, and log its error."""
    _kept.add(task)
    task.add_done_callback(_kept.discard)
    task.add_done_callback(_note_failure)


def _note_failure(task: asyncio.Task[Any]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        logger.warning("a client has not closed cleanly: %r", error)
