"""How long to wait before something that failed is tried again."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import TypeVar

from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.outage_log import OutageLog
from reliamq.spi.errors import BrokerUnavailable

__all__ = ["Pause", "until_reached", "wait_for_event"]

T = TypeVar("T")

# The released name
Pause = RetryDelay


async def until_reached(ask: Callable[[], Awaitable[T]], what: str, logger: logging.Logger | OutageLog) -> T:
    """Return the result of `ask`.  While `ask` raises BrokerUnavailable, wait and call it again.

    what: a text for the log that says what cannot be done meanwhile.
    logger: gets a warning for each failure.  An `OutageLog` limits their rate, also across calls.
    """
    pause = RetryDelay(first=0.1)
    while True:
        try:
            return await ask()
        except BrokerUnavailable as error:
            logger.warning("%s, trying again: %s", what, error)
            await asyncio.sleep(pause.longer())


async def wait_for_event(event: asyncio.Event, seconds: float) -> bool:
    """Wait until the event is set, but no longer than `seconds`.  Return False if the time ran out."""
    try:
        async with asyncio.timeout(seconds):  # wait_for may swallow a cancel (Python 3.11)
            return await event.wait()
    except TimeoutError:
        return False
