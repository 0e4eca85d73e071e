"""Waits for a networked broker that is temporarily unreachable, or is catching up after a restart.

The processes of a deployment start in any order, and must not exit because a broker restarts.
"""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager

import anyio

from reliamq.outages import is_broker_outage
from reliamq.runtime.retrying import retry
from reliamq.spi import Backend

__all__ = ["open_when_available", "retry_until_available"]

logger = logging.getLogger("reliamq.app")


async def retry_until_available[T](
    backend: Backend,
    operation: Callable[[], Awaitable[T]],
    *,
    max_wait: float = math.inf,
    stop: anyio.Event | None = None,
) -> T:
    """Return the result of an operation, and retry it while a networked broker is unavailable.

    Args:
        backend: The broker. If it is not networked, nothing is retried.
        operation: Called for each attempt.
        max_wait: The seconds after which a failed attempt is no longer retried.
        stop: Ends the retries early.

    Raises:
        BrokerUnavailable: The last attempt could not reach the broker.
        DurabilityError: The last attempt failed the audit. A permanent failure is raised at once.
    """
    return await retry(
        operation,
        when=is_broker_outage,
        on_retry=lambda error: logger.warning("waiting for the broker, trying again: %s", error),
        max_wait=max_wait if backend.capabilities.networked else 0,
        stop=stop,
    )


@asynccontextmanager
async def open_when_available[T](
    backend: Backend, connect: Callable[[], AbstractAsyncContextManager[T]], *, stop: anyio.Event
) -> AsyncIterator[T]:
    """Enter the context manager from `connect` as soon as the broker is available. Each attempt gets a new one."""
    async with AsyncExitStack() as stack:
        yield await retry_until_available(backend, lambda: stack.enter_async_context(connect()), stop=stop)
