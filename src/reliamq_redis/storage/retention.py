"""Removes stream entries that every group has finished and that are older than the topic's retention (C9).

The oldest entry that some group has not finished stays, with all entries after it.  So a group that stands still makes
the server keep everything, and a worker says so in its log.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection

from reliamq_redis.catalog.names import stream_of
from reliamq_redis.catalog.topics import TopicFacts, groups_of
from reliamq_redis.scripts import script
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.servers import Servers

__all__ = ["Trimming"]

logger = logging.getLogger("reliamq.redis")
TRIM = script("trim")
AT_ONCE, MOST_ROUNDS = 10_000, 100
STANDS_STILL_SECONDS = 86_400.0
"""A group stands still when its oldest entry is so much older than the topic's retention."""


class Trimming:
    """Removes entries that every group has finished.  Each member does so now and then, in the streams that it has."""

    def __init__(self, servers: Servers, settings: RedisSettings, topic: str, facts: TopicFacts) -> None:
        self._servers, self._topic = servers, topic
        self._kept = facts.retention_seconds
        self._every = settings.trim_interval_seconds
        self._next = time.monotonic() + self._every
        self._told: dict[str, float] = {}

    async def run(self, lanes: Collection[int]) -> None:
        """If it is time, remove old entries from the streams with these numbers.  Raises like `Servers.call`."""
        if time.monotonic() < self._next:
            return
        self._next = time.monotonic() + self._every
        groups = sorted(await groups_of(self._servers, self._topic))
        for lane in lanes:
            await self._trim(lane, groups)

    async def _trim(self, lane: int, groups: Collection[str]) -> None:
        stream = stream_of(self._topic, lane)
        for _ in range(MOST_ROUNDS):
            arguments = [int(self._kept * 1000), AT_ONCE, *groups]
            removed, oldest, group = await self._servers.run(TRIM, [stream], arguments)
            if removed <= 0:
                break
        if removed < 0:
            logger.error("%s: group '%s' is missing; nothing is removed", stream, group.decode())
            return
        if oldest:
            self._say_who_stands_still(group.decode(), int(oldest.split(b"-")[0]) / 1000)

    def _say_who_stands_still(self, group: str, oldest: float) -> None:
        """Warn, once a day, of a group that stands still.  oldest: the Unix time of its oldest unfinished entry."""
        now = time.time()
        if oldest + self._kept + STANDS_STILL_SECONDS > now or self._told.get(group, 0.0) > now - STANDS_STILL_SECONDS:
            return
        self._told[group] = now
        logger.warning(
            "topic '%s': group '%s' has not finished an entry of %s; the server keeps everything since",
            *(self._topic, group, time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(oldest))),
        )
