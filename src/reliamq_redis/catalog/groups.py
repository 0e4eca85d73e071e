"""Lists and deletes consumer groups; see `reliamq.spi.ListsGroups` and `reliamq.spi.DeletesGroups`.

A deleted group leaves a tombstone in the state hash of each partition. Without it, a worker that was disconnected
during the deletion would mistake it for data loss, and create the group again.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from reliamq.runtime.tasks import gather_all
from reliamq.spi import (
    BrokerUnavailable,
    ConfigurationError,
    GroupListing,
    NotSupported,
    TopicSpec,
    return_topic,
)
from reliamq_redis.catalog.names import PREFIX, PartitionKeys, TopicKeys, external_config_name, stream_of
from reliamq_redis.catalog.topics import TopicConfig, read_config, read_declared_groups, read_stream_groups
from reliamq_redis.scripts import script
from reliamq_redis.settings import Deployment, RedisSettings
from reliamq_redis.wire.connections import RequestInDoubt
from reliamq_redis.wire.errors import CLIENT_ERRORS
from reliamq_redis.wire.maintenance import borrow_servers
from reliamq_redis.wire.pipelining import map_pipelined
from reliamq_redis.wire.pool import WritePool, open_write_pool
from reliamq_redis.wire.records import pairs_of
from reliamq_redis.wire.servers import Servers, translate_error

__all__ = ["ERRORS", "delete_group", "is_deleted", "list_groups", "read_own_groups"]

DELETE = script("delete_group")
UNREGISTER = script("unregister_group")
ERRORS = (*CLIENT_ERRORS, BrokerUnavailable, RequestInDoubt, ValueError, KeyError)


@dataclass(slots=True)
class _Topic:
    """A topic as found on the broker.

    Attributes:
        groups: reliamq's groups.
        other_groups: The groups that external systems have created on its streams.
    """

    name: str
    config: TopicConfig
    is_external: bool
    groups: set[str] = field(default_factory=set)
    other_groups: set[str] = field(default_factory=set)


async def list_groups(
    settings: RedisSettings, topics: Sequence[str], external_topics: Collection[str]
) -> Mapping[str, GroupListing]:
    """See `reliamq.spi.ListsGroups.list_groups`."""
    # A group is registered first and unregistered last. But in a Cluster, the shard with the declaration may have been
    # restored to a time before a group existed.
    reads_streams = settings.deployment is Deployment.CLUSTER

    async def list_topic(servers: Servers, name: str) -> GroupListing:
        try:
            found = await _find(servers, name, external_topics, reads_streams=reads_streams)
        except ERRORS as error:
            raise translate_error(settings, f"listing the groups of topic '{name}'", error) from error
        return GroupListing(frozenset(group for topic in found for group in topic.groups))

    async with borrow_servers(settings) as servers:
        return dict(zip(topics, await map_pipelined(partial(list_topic, servers), topics), strict=True))


async def delete_group(settings: RedisSettings, name: str, group: str, external_topics: Collection[str]) -> None:
    """See `reliamq.spi.DeletesGroups.delete_group`."""
    label = f"group '{group}' of topic '{name}'"
    async with open_write_pool(settings) as pool:
        try:
            found = await _find(pool.servers, name, external_topics)
            if any(topic.is_external for topic in found):  # first, so that a partly deleted group is still listed
                found = await _find(pool.servers, return_topic(name), ()) + found

            topics = [topic for topic in found if await _has_remains(pool.servers, topic, group)]
            if not topics and any(group in topic.other_groups for topic in found):
                raise NotSupported(f"{label} belongs to an external system; its owner can run XGROUP DESTROY")

            for topic in topics:
                if await _has_consumers(pool.servers, topic.name, group):
                    raise ConfigurationError(
                        f"{label} has a live consumer; stop its workers first. A killed worker counts as live until "
                        "its 'member_timeout_seconds' have passed"
                    )

            for topic in topics:
                await _delete(pool, topic, group, settings.waits_for(topic.config.durability))
        except ERRORS as error:
            raise translate_error(settings, f"deleting {label}", error) from error


async def is_deleted(servers: Servers, keys: PartitionKeys) -> bool:
    """Return whether a group was deleted from a partition, and has not been declared since."""
    if "deleted" not in await _read_state(servers, keys):
        return False
    return keys.consumer_group not in await read_stream_groups(servers, keys.stream)


async def read_own_groups(servers: Servers, topic: str, config: TopicConfig) -> Collection[str]:
    """Return reliamq's groups of a topic that is not external."""
    return (await _read_own(servers, topic, config)).groups


async def _find(
    servers: Servers, name: str, external_topics: Collection[str], *, reads_streams: bool = True
) -> list[_Topic]:
    """Return reliamq's own topic and the external topic of this name, as far as they exist."""
    own, external = await gather_all(read_config(servers, each) for each in (name, external_config_name(name)))

    found = [await _read_own(servers, name, own, reads_streams=reads_streams)] if own else []
    if external or name in external_topics:  # otherwise, the key of that name is not reliamq's to read
        found.append(await _read_external(servers, name, external or TopicConfig.from_spec(TopicSpec(name), 1)))
    return found


async def _read_own(servers: Servers, name: str, config: TopicConfig, *, reads_streams: bool = True) -> _Topic:
    topic = _Topic(name, config, is_external=False, groups=set(await read_declared_groups(servers, name)))
    if not reads_streams:
        return topic

    streams = [stream_of(name, number) for number in range(config.partition_count)]
    for number, on_stream in enumerate(await gather_all(read_stream_groups(servers, stream) for stream in streams)):
        for group in on_stream.keys() - topic.groups:
            if await _read_state(servers, PartitionKeys(name, number, group)):
                topic.groups.add(group)
            else:
                topic.other_groups.add(group)
    return topic


async def _read_external(servers: Servers, name: str, config: TopicConfig) -> _Topic:
    topic = _Topic(name, config, is_external=True)
    for group in await read_stream_groups(servers, name):
        if group.startswith(PREFIX):
            topic.groups.add(group.removeprefix(PREFIX))
        else:
            topic.other_groups.add(group)
    return topic


async def _read_state(servers: Servers, keys: PartitionKeys) -> Mapping[str, bytes]:
    return pairs_of(await servers.call(keys.state, "HGETALL", keys.state))


async def _has_remains(servers: Servers, topic: _Topic, group: str) -> bool:
    """Return whether a group exists, or has a tombstone from a deletion that may not have been confirmed."""
    keys = PartitionKeys(topic.name, 0, group, is_external=topic.is_external)
    return group in topic.groups or await is_deleted(servers, keys)


async def _has_consumers(servers: Servers, topic: str, group: str) -> bool:
    key = TopicKeys(topic).members(group)
    seconds, microseconds = await servers.call(key, "TIME")
    return bool(await servers.call(key, "ZRANGEBYSCORE", key, seconds * 1000 + microseconds // 1000, "+inf"))


async def _delete(pool: WritePool, topic: _Topic, group: str, replicas: int | None) -> None:
    """Delete a group. A consumer that has only just joined loses its leases, and cannot acquire new ones."""
    subject = f"the deletion of group '{group}'"
    retention = "" if topic.is_external else int(topic.config.retention_seconds * 1000)

    calls = []
    for number in range(topic.config.partition_count):
        keys = PartitionKeys(topic.name, number, group, is_external=topic.is_external)
        names = [keys.stream, keys.state, keys.attempts, keys.delayed, keys.waiting]
        calls.append((names, [keys.consumer_group, retention]))
    await pool.run_durably(DELETE, calls, replicas, subject)

    topic_keys = TopicKeys(topic.name)
    await pool.run_durably(UNREGISTER, [([topic_keys.groups, topic_keys.members(group)], [group])], replicas, subject)
