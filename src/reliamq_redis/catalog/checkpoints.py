"""Stores the checkpoints that the core uses to detect a restore or a lossy failover.

A group's checkpoint is stored with each partition of its topic, and the lowest copy counts. A Cluster spreads the
partitions over its shards, so this also detects the rollback of a single shard.

An added partition has no copy at first. The next read or write gives it one, and then records the new number of copies
in partition 0. Only from then on does the added partition count.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager

from reliamq.runtime.tasks import gather_all
from reliamq.spi import BrokerUnavailable, Durability
from reliamq_redis.catalog.names import PartitionKeys, external_config_name
from reliamq_redis.catalog.topics import TopicConfig, read_config
from reliamq_redis.scripts import script
from reliamq_redis.settings import Deployment, RedisSettings
from reliamq_redis.wire.connections import RequestInDoubt
from reliamq_redis.wire.errors import CLIENT_ERRORS
from reliamq_redis.wire.pool import WritePool, open_lazy_pool
from reliamq_redis.wire.servers import translate_error

__all__ = ["RedisCheckpoints", "open_checkpoints"]

CHECKPOINT = script("checkpoint")


class RedisCheckpoints:
    """Reads and writes the checkpoints of consumer groups.

    Both methods raise BrokerUnavailable, or ConfigurationError if retrying cannot help.
    """

    def __init__(self, settings: RedisSettings, pool: WritePool, external_topics: Collection[str]) -> None:
        self._settings = settings
        self._pool = pool
        self._external_topics = external_topics
        self._are_lost_together = settings.deployment is not Deployment.CLUSTER

    async def read(self, groups: Sequence[tuple[str, str]]) -> Sequence[int]:
        """Return the checkpoint of each (topic, group), or 0 if it has none."""
        return await self._advance(groups, 0)

    async def write(self, groups: Sequence[tuple[str, str]], value: int) -> None:
        """Store a checkpoint for each (topic, group) as durably as messages. A higher stored value is kept."""
        await self._advance(groups, value)

    async def _advance(self, groups: Sequence[tuple[str, str]], value: int) -> Sequence[int]:
        topics = {topic for topic, _ in groups}
        try:
            config = await self._read_topics(topics)
            while True:
                checkpoints = await self._advance_copies(groups, value, config)

                used = config
                config = await self._read_topics(topics)
                if config == used:  # otherwise a partition that was added meanwhile may have a lower value
                    return checkpoints
        except (*CLIENT_ERRORS, BrokerUnavailable, RequestInDoubt, ValueError, KeyError) as error:
            self._pool.servers.invalidate()
            raise translate_error(self._settings, "updating checkpoints", error) from error

    async def _advance_copies(
        self, groups: Sequence[tuple[str, str]], value: int, config: Mapping[str, TopicConfig | None]
    ) -> Sequence[int]:
        if value and (gone := [topic for topic, declared in config.items() if declared is None]):
            raise BrokerUnavailable(self._settings.url, f"topic '{gone[0]}' is not declared")

        keys = [self._keys(topic, group, config[topic]) for topic, group in groups]
        durabilities = [declared.durability for declared in config.values() if declared is not None]
        replicas = self._settings.waits_for(max(durabilities, default=Durability.DEVELOPMENT))

        all_keys = [key for copies in keys for key in copies]
        replies = await self._store(all_keys, [value], replicas)
        stored = dict(zip(all_keys, replies, strict=True))

        checkpoints = []
        for (topic, _), copies in zip(groups, keys, strict=True):
            declared = config[topic]
            first_value, count = stored[copies[0]]
            checkpoint = min(stored[key][0] for key in copies)
            if declared is not None and declared.added_partitions and (checkpoint < first_value or count < len(copies)):
                checkpoint = await self._extend(copies, max(count, declared.initial_partition_count), replicas)
            checkpoints.append(checkpoint)
        return checkpoints

    async def _extend(self, keys: Sequence[str], count: int, replicas: int | None) -> int:
        """Return the checkpoint in the first `count` partitions, and copy it to the others."""
        # Read again, because another process may have made these copies while the caller was reading.
        checkpoint = min(value for value, _ in await self._store(keys[:count], [0], replicas))
        if count < len(keys):
            await self._store(keys[count:], [checkpoint], replicas)
            await self._store(keys[:1], [0, len(keys)], replicas)
        return checkpoint

    async def _store(
        self, keys: Sequence[str], arguments: Sequence[int], replicas: int | None
    ) -> list[tuple[int, int]]:
        """Run `checkpoint.lua` on each key, and return its checkpoint and its number of copies."""
        calls = [([key], arguments) for key in keys]
        replies = await self._pool.run_durably(CHECKPOINT, calls, replicas, "a checkpoint")
        return [(int(checkpoint), int(copies)) for checkpoint, copies in replies]

    async def _read_topics(self, topics: Collection[str]) -> dict[str, TopicConfig | None]:
        # Not cached: a wiped topic may be declared again with a different partition count
        names = [external_config_name(topic) if topic in self._external_topics else topic for topic in topics]
        configs = await gather_all(read_config(self._pool.servers, name) for name in names)
        return dict(zip(topics, configs, strict=True))

    def _keys(self, topic: str, group: str, config: TopicConfig | None) -> list[str]:
        partition_count = 1 if config is None else config.partition_count
        is_external = topic in self._external_topics
        return [
            PartitionKeys(topic, partition_number, group, is_external=is_external).state
            for partition_number in range(partition_count)
        ]


@asynccontextmanager
async def open_checkpoints(
    settings: RedisSettings, external_topics: Collection[str] = ()
) -> AsyncIterator[RedisCheckpoints]:
    """Open the checkpoints. The first read or write connects."""
    async with open_lazy_pool(settings) as pool:
        yield RedisCheckpoints(settings, pool, external_topics)
