"""Keeps a replay from building a long backlog, behind which the group's new messages would wait."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace

from reliamq.brokers.status import open_group_reader
from reliamq.history.context import HistoryContext
from reliamq.spi import GroupSpec, GroupStatus, ReliamqError, TopicSpec

__all__ = ["Throttle", "open_throttle"]

logger = logging.getLogger("reliamq.history")

MAX_LAG = 1000
POLL_SECONDS = 0.2
STALL_SECONDS = 15.0


class Throttle:
    """Waits for a group while it catches up. It gives up on a group that has no workers or makes no progress."""

    def __init__(self, read: Callable[[], Awaitable[Sequence[GroupStatus] | None]]) -> None:
        self._read = read
        self._has_given_up = False

    async def wait(self, on_poll: Callable[[], None]) -> None:
        """Return when the group's lag is at most `MAX_LAG`, or has not fallen for `STALL_SECONDS`."""
        lowest = math.inf
        fell_at = time.monotonic()

        while not self._has_given_up and (lag := await self._read_lag()) > MAX_LAG:
            if lag < lowest:
                lowest = lag
                fell_at = time.monotonic()
            self._has_given_up = time.monotonic() - fell_at > STALL_SECONDS
            on_poll()
            await asyncio.sleep(POLL_SECONDS)

    async def _read_lag(self) -> int:
        try:
            return sum(group.unfinished - group.retrying for group in await self._read() or () if group.members)
        except (ReliamqError, OSError) as error:
            logger.warning("cannot read consumer lag, so the replay continues at full speed: %s", error)
            self._has_given_up = True
            return 0


@asynccontextmanager
async def open_throttle(context: HistoryContext, topic: str, group: str) -> AsyncIterator[Throttle]:
    """Yield the throttle of a group, which connects on first use. Without a group, it never waits."""
    spec = context.spec_of(topic) or TopicSpec(topic)
    specs = [replace(spec, groups=(GroupSpec(group),))] if group else []
    async with open_group_reader(context.brokers.backend_for(topic), specs) as read:
        yield Throttle(read)
