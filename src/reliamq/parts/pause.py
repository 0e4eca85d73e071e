"""How long to wait before something that failed is tried again."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from typing import TypeVar

from reliamq.parts.outage_log import OutageLog
from reliamq.spi.errors import BrokerUnavailable

__all__ = ["Pause", "until_reached", "wait_for_event"]

T = TypeVar("T")


class Pause:
    """Says how long to wait after a failure: longer each time, from ``first`` to ``ceiling`` seconds.

    Each pause is shortened at random, by up to a half, so that many clients do not come back at the same moment.
    """

    def __init__(self, *, first: float = 0.02, ceiling: float = 2.0) -> None:
        self._first, self._ceiling = first, ceiling
        self._next = first

    def longer(self) -> float:
        """Return the seconds to wait now.  The next pause is twice as long."""
        seconds = self._next * random.uniform(0.5, 1.0)  # noqa: S311  # spreads load, no secret
        self._next = min(self._next * 2, self._ceiling)
        return seconds

    def reset(self) -> None:
        """Begin with the shortest pause again, because something succeeded."""
        self._next = self._first


async def until_reached(ask: Callable[[], Awaitable[T]], what: str, logger: logging.Logger | OutageLog) -> T:
    """Return the result of ``ask``.  While ``ask`` raises BrokerUnavailable, wait and call it again.

    what: a text for the log that says what cannot be done meanwhile.
    logger: gets a warning for each failure.  An ``OutageLog`` limits their rate, also across calls.
    """
    pause = Pause(first=0.1)
    while True:
        try:
            return await ask()
        except BrokerUnavailable as error:
            logger.warning("%s, trying again: %s", what, error)
            await asyncio.sleep(pause.longer())


async def wait_for_event(event: asyncio.Event, seconds: float) -> bool:
    """Wait until the event is set, but no longer than ``seconds``.  Return False if the time ran out."""
    try:
        async with asyncio.timeout(seconds):  # wait_for may swallow a cancel (Python 3.11)
            return await event.wait()
    except TimeoutError:
        return False
