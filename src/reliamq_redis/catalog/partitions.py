"""Counts and adds the partitions of topics; see `reliamq.spi.AddsPartitions`.

The new streams get their groups before the topic's configuration names them, so no client finds one without its groups.
Postponed retries stay with their partition. `reliamq_redis.catalog.checkpoints` extends checkpoints when it needs to.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from reliamq.spi import ConfigurationError
from reliamq_redis.catalog.groups import ERRORS, read_own_groups
from reliamq_redis.catalog.names import TopicKeys, stream_of
from reliamq_redis.catalog.topics import TopicConfig, check_partition_count, read_config
from reliamq_redis.scripts import script
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.pipelining import map_pipelined
from reliamq_redis.wire.pool import WritePool, open_write_pool
from reliamq_redis.wire.servers import open_servers, translate_error

__all__ = ["add_partitions", "count_partitions"]

ADD_STREAM = script("add_stream")
RAISE = script("raise_partitions")
PERMISSION_PROBES = ("EVAL return 0", "EVALSHA 0 0", "HGET _ a", "HSET _ a b c", "XGROUP CREATE _ a 0")


async def count_partitions(settings: RedisSettings, topics: Sequence[str]) -> Mapping[str, int]:
    """See `reliamq.spi.AddsPartitions.count_partitions`."""
    async with open_servers(settings) as servers:
        try:
            configs = dict(zip(topics, await map_pipelined(partial(read_config, servers), topics), strict=True))
        except ERRORS as error:
            raise translate_error(settings, "counting partitions", error) from error

    return {topic: config.partition_count for topic, config in configs.items() if config is not None}


async def add_partitions(settings: RedisSettings, topic: str, count: int, *, dry_run: bool = False) -> None:
    """See `reliamq.spi.AddsPartitions.add_partitions`."""
    async with open_write_pool(settings, PERMISSION_PROBES) as pool:
        try:
            config = await read_config(pool.servers, topic)
            if config is None:
                raise _missing(settings, topic)
            if count < config.partition_count:
                return

            check_partition_count(topic, count)
            if not dry_run:  # also with the current number, which an interrupted call may have stored
                await _add(pool, settings, topic, config, count)
        except ERRORS as error:
            raise translate_error(settings, f"adding partitions to topic '{topic}'", error) from error


async def _add(pool: WritePool, settings: RedisSettings, topic: str, config: TopicConfig, count: int) -> None:
    replicas = settings.waits_for(config.durability)
    subject = f"a new partition of topic '{topic}'"
    first = config.partition_count if count > config.partition_count else config.initial_partition_count

    async def create_streams() -> None:
        groups = sorted(await read_own_groups(pool.servers, topic, config))
        calls = [([stream_of(topic, number)], groups) for number in range(first, count)]
        await pool.run_durably(ADD_STREAM, calls, replicas, subject)

    await create_streams()
    (exists,) = await pool.run_durably(RAISE, [([TopicKeys(topic).config], [count])], replicas, subject)
    if not exists:
        raise _missing(settings, topic)

    await create_streams()  # for a group that was declared meanwhile, with the old number of partitions


def _missing(settings: RedisSettings, topic: str) -> ConfigurationError:
    return ConfigurationError(f"{settings.url} has no topic '{topic}'; declare it before adding partitions")
