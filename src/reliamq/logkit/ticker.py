"""Wakes the periodic tasks of all subscriptions together, so that a log can combine their requests."""

import asyncio
import random


class Ticker:
    """One timer for each interval, which the tasks of one event loop share."""

    def __init__(self) -> None:
        self._ticks: dict[float, asyncio.Event] = {}

    async def wait(self, seconds: float, *, jitter: float = 0.0) -> None:
        """Wait for the next tick of an interval, and so for at most `seconds + jitter`."""
        if seconds not in self._ticks:
            self._ticks[seconds] = asyncio.Event()
            delay = seconds + random.uniform(0, jitter)  # noqa: S311  # not a secret
            asyncio.get_running_loop().call_later(delay, lambda: self._ticks.pop(seconds).set())

        await self._ticks[seconds].wait()
