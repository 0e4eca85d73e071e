"""Measures for how long messages wait without a cause (C17)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager

SAMPLE_SECONDS = 0.5


class Stopwatch:
    """Adds up the time in which each message waits, although the simulation knows no cause.

    Args:
        find_waiting: Describes each message that waits now, together with its cause, or None.
        limit: The longest wait without a cause, in seconds.
        report: Called once for each longer wait.

    Attributes:
        longest: The longest such wait so far.
    """

    def __init__(
        self, find_waiting: Callable[[], Iterable[tuple[str, str | None]]], limit: float, report: Callable[[str], None]
    ) -> None:
        self.longest = 0.0
        self._find_waiting = find_waiting
        self._limit = limit
        self._report = report
        self._seconds: dict[str, float] = {}

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as tasks:
            sampling = tasks.create_task(self._sample())
            yield
            sampling.cancel()

    async def _sample(self) -> None:
        while True:
            await asyncio.sleep(SAMPLE_SECONDS)
            previous = self._seconds
            self._seconds = {}

            for message, cause in self._find_waiting():
                before = previous.get(message, 0.0)
                seconds = before if cause else before + SAMPLE_SECONDS
                self._seconds[message] = seconds
                self.longest = max(self.longest, seconds)
                if before <= self._limit < seconds:
                    self._report(f"progress: {message} has waited for more than {self._limit:g} s without a cause")
