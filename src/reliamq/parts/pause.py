"""Retries with exponential backoff, and waits with a timeout."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.outage_log import OutageLog
from reliamq.spi.errors import BrokerUnavailable

__all__ = ["LimitedRetries", "Pause", "until_reached", "wait_for_event"]


# The released name
Pause = RetryDelay


async def until_reached[T](ask: Callable[[], Awaitable[T]], what: str, logger: logging.Logger | OutageLog) -> T:
    """Return the result of an operation, retrying with backoff for as long as it raises `BrokerUnavailable`.

    Args:
        ask: The operation.
        what: A description of the failure, for the log.
        logger: Receives a warning for each failure. An `OutageLog` limits their rate, also across calls.
    """
    backoff = RetryDelay(first=0.1)
    while True:
        try:
            return await ask()
        except BrokerUnavailable as error:
            logger.warning("%s; retrying: %s", what, error)
            await asyncio.sleep(backoff.longer())


class LimitedRetries:
    """Retries an operation for which a user waits, so that it survives a timeout but fails during an outage.

    Args:
        attempts: The total number of attempts.
        what: A description of the failure, for the log.
        logger: Receives a warning for each retry.
    """

    def __init__(self, attempts: int, what: str, logger: logging.Logger) -> None:
        self._remaining = attempts
        self._what = what
        self._logger = logger
        self._backoff = RetryDelay(first=0.2, ceiling=5.0)

    async def run[T](self, operation: Callable[[], Awaitable[T]]) -> T:
        """Return the result of the first attempt that does not raise `BrokerUnavailable`."""
        while True:
            try:
                return await operation()
            except BrokerUnavailable as error:
                await self.wait_or_raise(error)

    async def wait_or_raise(self, error: BrokerUnavailable) -> None:
        """Wait until the next attempt is due, or raise the error of the last one."""
        self._remaining -= 1
        if self._remaining <= 0:
            raise error

        self._logger.warning("%s; retrying: %s", self._what, error)
        await asyncio.sleep(self._backoff.longer())


async def wait_for_event(event: asyncio.Event, seconds: float) -> bool:
    """Wait for an event for at most `seconds`. Return False on timeout."""
    try:
        async with asyncio.timeout(seconds):
            return await event.wait()
    except TimeoutError:
        return False
