"""Waits for a networked broker that cannot be reached for a moment, or that is catching up after a restart."""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import TypeVar

import anyio

from reliamq.runtime.backoff import RetryDelay
from reliamq.spi import Backend, BrokerUnavailable, DurabilityError

__all__ = ["open_when_available", "retry_until_available"]

logger = logging.getLogger("reliamq.app")
T = TypeVar("T")


async def retry_until_available(
    backend: Backend,
    attempt: Callable[[], Awaitable[T]],
    *,
    patience: float = math.inf,
    stop: anyio.Event | None = None,
) -> T:
    """Return the result of `attempt`, which is called again while a networked broker is away or catching up.

    patience: how many seconds to wait at most.  stop: an event that ends the waiting early.
    Raises BrokerUnavailable or DurabilityError when the waiting ends, or at once if waiting would not help.
    """
    stop = stop or anyio.Event()
    ends = anyio.current_time() + (patience if backend.capabilities.networked else 0)
    pause = RetryDelay(first=0.2, ceiling=5.0)
    # The processes of a deployment start in any order, and must not end because a broker restarts
    while True:
        try:
            return await attempt()
        except (BrokerUnavailable, DurabilityError) as error:
            passing = isinstance(error, BrokerUnavailable) or error.passing
            if not passing or anyio.current_time() >= ends or stop.is_set():
                raise
            logger.warning("waiting for the broker, trying again: %s", error)
        with anyio.move_on_after(pause.longer()):
            await stop.wait()


@asynccontextmanager
async def open_when_available(
    backend: Backend, make: Callable[[], AbstractAsyncContextManager[T]], *, stop: anyio.Event
) -> AsyncIterator[T]:
    """Enter a context manager of the broker as soon as the broker is there.  make: makes one for each attempt."""
    async with AsyncExitStack() as stack:
        yield await retry_until_available(backend, lambda: stack.enter_async_context(make()), stop=stop)
