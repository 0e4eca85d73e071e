"""How a test waits for a condition: `eventually` in async code, and `wait_until` elsewhere."""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable
from typing import Any

import anyio

from tests.support.timeouts import TIMEOUT_SECONDS

__all__ = ["eventually", "wait_until", "wait_while_progressing"]

SHORTEST_INTERVAL_SECONDS = 0.005
LONGEST_INTERVAL_SECONDS = 0.25


async def eventually(
    condition: Callable[[], Any], seconds: float = TIMEOUT_SECONDS, *, describe: Callable[[], object] | None = None
) -> Any:
    """Poll a condition, and return its first true result.

    Args:
        condition: A function that returns a value or an awaitable. Its exceptions propagate.
        seconds: The timeout, on the event loop's clock.
        describe: Returns details for the error message, such as a log.

    Raises:
        TimeoutError: The condition stayed false.
    """
    started = anyio.current_time()
    with anyio.move_on_after(seconds):
        while True:
            polled_at = anyio.current_time()
            if result := await _evaluate(condition):
                return result

            now = anyio.current_time()
            await anyio.sleep(_interval(now - started, poll_seconds=now - polled_at))

    raise _timeout_error(seconds, describe)


async def wait_while_progressing(
    condition: Callable[[], Any], progress: Callable[[], int], seconds: float = TIMEOUT_SECONDS
) -> None:
    """Poll a condition like `eventually`, but restart the timeout whenever the count of `progress` grows."""

    async def has_progressed() -> bool:
        nonlocal is_met
        is_met = await _evaluate(condition)
        return is_met or progress() > count

    is_met = False
    while not is_met:
        count = progress()
        await eventually(has_progressed, seconds)


def wait_until(
    condition: Callable[[], Any],
    seconds: float = TIMEOUT_SECONDS,
    *,
    describe: Callable[[], object] | None = None,
    interval: float | None = None,
) -> Any:
    """Block until a condition is true, and return its result.

    `interval` sets a fixed pause between the polls, in seconds. The other arguments are those of `eventually`.
    """
    started = time.monotonic()
    while not (result := condition()):
        elapsed = time.monotonic() - started
        if elapsed > seconds:
            raise _timeout_error(seconds, describe)
        time.sleep(interval or _interval(elapsed))

    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("the condition is async; use `await eventually(...)`")
    return result


async def _evaluate(condition: Callable[[], Any]) -> Any:
    result = condition()
    return await result if inspect.isawaitable(result) else result


def _interval(elapsed: float, poll_seconds: float = 0.0) -> float:
    """Poll less often if the wait is long or a poll is slow, to leave processor time for the code under test."""
    return min(max(elapsed / 10, 2 * poll_seconds, SHORTEST_INTERVAL_SECONDS), LONGEST_INTERVAL_SECONDS)


def _timeout_error(seconds: float, describe: Callable[[], object] | None) -> TimeoutError:
    details = f"\n{describe()}" if describe else ""
    return TimeoutError(f"the condition was still false after {seconds:g} s{details}")
