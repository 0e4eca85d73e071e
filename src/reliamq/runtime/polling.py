"""The loop behind every periodic background task."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import anyio

from reliamq.runtime.ticks import aligned

__all__ = ["poll"]


async def poll(
    step: Callable[[], Awaitable[float | None]],
    every: float,
    on_error: Callable[[Exception], float | None] | None = None,
    *,
    initial_delay: float | None = None,
    stop: anyio.Event | None = None,
) -> None:
    """Call `step` repeatedly, until the task is cancelled or `stop` is set.

    Calls never overlap: each delay starts when the previous call ends. A negative delay counts as zero. `every`
    is shortened by up to half a second, so that the loops of a process wake together.

    Args:
        step: The periodic work. It may return a delay in seconds that replaces `every` once.
        every: The default delay between two calls, in seconds.
        on_error: Reports an exception from `step`, after which polling continues. Like `step`, it may return the next
            delay. Without it, or if it raises, the exception ends the loop.
        initial_delay: Seconds to wait before the first call. By default, the first call is immediate.
        stop: Ends the loop when set. It interrupts a delay, but not a running `step`.
    """
    if initial_delay is not None:
        await _wait(initial_delay, stop)

    while stop is None or not stop.is_set():
        try:
            delay = await step()
        except Exception as error:
            if on_error is None:
                raise
            delay = on_error(error)

        await _wait(aligned(every) if delay is None else delay, stop)


async def _wait(seconds: float, stop: anyio.Event | None) -> None:
    if stop is None:
        await anyio.sleep(max(seconds, 0))
    else:
        with anyio.move_on_after(seconds):
            await stop.wait()
