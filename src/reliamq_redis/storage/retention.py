"""Trims entries that every consumer group has acknowledged and that are older than the topic's retention (C9).

The oldest unacknowledged entry is kept, and so is every later entry. A stalled group therefore makes the stream grow
without limit, and consumers log a warning about it.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection

from reliamq.runtime.log_throttle import LogThrottle
from reliamq_redis.catalog.names import stream_of
from reliamq_redis.catalog.topics import TopicConfig
from reliamq_redis.scripts import script
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.servers import Servers

__all__ = ["Trimmer"]

logger = logging.getLogger("reliamq.redis")

TRIM = script("trim")
TRIM_BATCH_SIZE = 10_000
MAX_TRIM_BATCHES = 100
STALL_SECONDS = 86_400.0
"""A group is stalled when its oldest unacknowledged entry exceeds the topic's retention by this much."""


class Trimmer:
    """Trims a topic's streams. Each consumer periodically trims the partitions that it owns."""

    def __init__(self, servers: Servers, settings: RedisSettings, topic: str, config: TopicConfig) -> None:
        self._servers = servers
        self._topic = topic
        self._retention = config.retention_seconds
        self._interval = settings.trim_interval_seconds
        self._next_run = time.monotonic() + self._interval
        self._stall_throttle = LogThrottle(STALL_SECONDS)

    @property
    def is_due(self) -> bool:
        """Whether the interval has elapsed since the last run."""
        return time.monotonic() >= self._next_run

    async def run(self, partition_numbers: Collection[int], groups: Collection[str]) -> None:
        """Trim partitions. Raises the errors of `Servers.call`.

        Args:
            partition_numbers: The partitions.
            groups: The topic's declared groups, just read from the server.
        """
        self._next_run = time.monotonic() + self._interval

        for partition_number in partition_numbers:
            await self._trim(partition_number, sorted(groups))

    async def _trim(self, partition_number: int, groups: Collection[str]) -> None:
        stream = stream_of(self._topic, partition_number)
        for _ in range(MAX_TRIM_BATCHES):
            arguments = [int(self._retention * 1000), TRIM_BATCH_SIZE, *groups]
            removed, oldest, group = await self._servers.run(TRIM, [stream], arguments)
            if removed <= 0:
                break

        if removed < 0:
            logger.error("%s: consumer group '%s' is missing, so the stream is not trimmed", stream, group.decode())
            return
        if oldest:
            self._warn_if_stalled(group.decode(), int(oldest.split(b"-")[0]) / 1000)

    def _warn_if_stalled(self, group: str, oldest: float) -> None:
        """Warn at most once a day. `oldest` is the Unix time of the group's oldest unacknowledged entry."""
        if oldest + self._retention + STALL_SECONDS > time.time() or not self._stall_throttle.admit(group):
            return

        logger.warning(
            "topic '%s': group '%s' has not acknowledged an entry from %s, so no later entry can be trimmed",
            self._topic,
            group,
            time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(oldest)),
        )
