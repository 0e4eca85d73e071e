"""The loop in which a starting process waits for a server, such as a broker, a schema registry or a key store."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from math import inf

import anyio

from reliamq.runtime.backoff import RetryDelay

__all__ = ["retry"]


async def retry[T](
    operation: Callable[[], Awaitable[T]],
    *,
    when: Callable[[Exception], bool],
    on_retry: Callable[[Exception], float | None],
    max_wait: float = inf,
    max_delay: float = 5.0,
    stop: anyio.Event | None = None,
) -> T:
    """Return the result of an operation, retrying with exponential backoff, or raise the last attempt's error.

    Neither `max_wait` nor `stop` interrupts an attempt. They cut a delay short, and one last attempt follows.

    Args:
        operation: Called for each attempt.
        when: Returns whether an error is worth a retry.
        on_retry: Reports an error that is retried. It may return the seconds to wait instead of the backoff.
        max_wait: The seconds after which a failed attempt is no longer retried.
        max_delay: The ceiling of the backoff, in seconds.
        stop: Ends the retries early.
    """
    stop = stop or anyio.Event()
    deadline = anyio.current_time() + max_wait
    backoff = RetryDelay(first=0.2, ceiling=max_delay)

    while True:
        try:
            return await operation()
        except Exception as error:
            remaining = deadline - anyio.current_time()
            if not when(error) or remaining <= 0 or stop.is_set():
                raise
            delay = on_retry(error) or backoff.longer()

        with anyio.move_on_after(min(delay, remaining)):
            await stop.wait()
