"""Runs and ends asyncio tasks so that a cancellation neither leaks a task nor hides its error."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import Any, cast

import anyio
import anyio.lowlevel

__all__ = [
    "background_tasks",
    "end_tasks",
    "finish_unless_stopped",
    "gather_all",
    "gather_results",
    "keep_until_it_ends",
    "log_task_error",
    "map_in_chunks",
    "run_concurrently",
    "run_shielded",
    "run_until",
]

logger = logging.getLogger("reliamq.backends")


INSIST_SECONDS = 20.0
"""The time after which a task is cancelled again. Leaving a consumer group takes less."""

# The event loop holds only weak references to tasks
_detached_tasks = set[asyncio.Task[Any]]()


async def run_shielded(ending: Awaitable[object]) -> None:
    """Run a short operation to completion. If the caller is cancelled meanwhile, raise CancelledError afterwards."""
    task = asyncio.ensure_future(ending)
    cancelled: asyncio.CancelledError | None = None
    with anyio.CancelScope(shield=True):  # a cancelled scope would cancel each wait again
        while not task.done():
            try:
                await asyncio.wait({task})
            except asyncio.CancelledError as error:
                cancelled = error

    if cancelled is None:
        task.result()
    else:
        _log_cleanup_error(task)
        raise cancelled


async def end_tasks(tasks: Collection[asyncio.Task[Any]]) -> None:
    """Cancel tasks and wait until they have ended. A task that ignores the cancellation is cancelled again."""
    # aiormq may raise a broker error in place of the cancellation
    pending = set(tasks)
    while pending:
        for task in pending:
            task.cancel()
        _, pending = await asyncio.wait(pending, timeout=INSIST_SECONDS)


async def gather_results[T](awaitables: Iterable[Awaitable[T]]) -> list[T | BaseException]:
    """Like `asyncio.gather` with `return_exceptions=True`, which is unsafe inside a cancel scope of anyio."""
    try:
        return await asyncio.gather(*awaitables, return_exceptions=True)
    except asyncio.CancelledError:
        # If the last awaitable has already ended, `gather` raises a new error that the scope would not catch
        await anyio.lowlevel.checkpoint_if_cancelled()
        raise


async def gather_all[T](awaitables: Iterable[Awaitable[T]]) -> list[T]:
    """Like `asyncio.gather`, but raise the first error only after all awaitables have ended."""
    results = await gather_results(awaitables)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return cast("list[T]", results)


async def map_in_chunks[Item, T](function: Callable[[Item], Awaitable[T]], items: Sequence[Item], size: int) -> list[T]:
    """Call a function on `size` items at once, chunk after chunk. After an error, no further chunk starts."""
    results: list[T] = []
    for start in range(0, len(items), size):
        results += await gather_all(map(function, items[start : start + size]))
    return results


async def run_concurrently[T](work: Iterable[Awaitable[T]]) -> list[T]:
    """Return the results in order. The first error ends the other tasks, and is raised without an exception group."""
    tasks = [asyncio.ensure_future(awaitable) for awaitable in work]
    try:
        return await asyncio.gather(*tasks)
    except BaseException:
        await run_shielded(end_tasks(tasks))
        raise


async def run_until(stop: anyio.Event, work: Coroutine[Any, Any, object]) -> None:
    """Run `work`, and cancel it when `stop` is set."""
    working = asyncio.create_task(work)
    stopping = asyncio.create_task(stop.wait())
    try:
        await asyncio.wait([working, stopping], return_when=asyncio.FIRST_COMPLETED)
    finally:
        with anyio.CancelScope(shield=True):
            await end_tasks([working, stopping])

    if not working.cancelled():
        working.result()


async def finish_unless_stopped(stop: anyio.Event, work: Awaitable[object]) -> bool:
    """Like `run_until`, but in the current task, so `work` may leave a task group open. Return whether it finished."""

    async def expire_on_stop(limit: asyncio.Timeout) -> None:
        await stop.wait()
        limit.reschedule(0)

    try:
        # A timeout cancels only once. A cancel scope would also cancel the cleanup of what is already open
        async with asyncio.timeout(None) as limit, background_tasks(expire_on_stop(limit)):
            await work
    except TimeoutError:
        if not stop.is_set():
            raise
        return False
    return True


@asynccontextmanager
async def background_tasks(*work: Coroutine[Any, Any, None], name: str | None = None) -> AsyncIterator[None]:
    """Run coroutines as tasks during the `with` block, and then cancel them.

    Unlike a task group, this does not wrap the errors of the block, and only logs those of the tasks.

    Args:
        *work: The coroutines.
        name: The name of the tasks, for debugging.
    """
    tasks = [asyncio.create_task(coroutine, name=name) for coroutine in work]
    for task in tasks:
        task.add_done_callback(log_task_error)

    try:
        yield
    finally:
        with anyio.CancelScope(shield=True):
            await end_tasks(tasks)


def keep_until_it_ends(task: asyncio.Task[Any]) -> None:
    """Keep a reference to a task that may never be awaited, and log its error."""
    _detached_tasks.add(task)
    task.add_done_callback(_detached_tasks.discard)
    task.add_done_callback(_log_cleanup_error)


def log_task_error(task: asyncio.Task[None]) -> None:
    """A done callback for a task that is never awaited."""
    if not task.cancelled() and (error := task.exception()) is not None:
        logger.error("a background task has failed", exc_info=error)


def _log_cleanup_error(task: asyncio.Task[Any]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        logger.warning("a client has not closed cleanly: %r", error)
