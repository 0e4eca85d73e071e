"""Deletes a consumer group; see `reliamq.spi.DeletesGroups`.

Each deletion leaves an unused exchange as a tombstone. It keeps running processes from mistaking the deletion for data
loss, and gives the next group of that name another `names.return_address`. Retries cannot be removed from the middle of
the shared delay queues, so those of the deleted group become dead letters when they are due.
"""

from __future__ import annotations

from collections.abc import Sequence

from aiormq.exceptions import ChannelAccessRefused, ChannelPreconditionFailed

from reliamq.spi import BrokerUnavailable, ConfigurationError
from reliamq_rabbitmq.catalog import names
from reliamq_rabbitmq.catalog.propagation import wait_for_other_nodes
from reliamq_rabbitmq.catalog.topology import (
    count_partitions,
    exchange_exists,
    group_exists,
    open_topology,
    queue_exists,
)
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import open_connection, translate_errors

__all__ = ["delete_group"]


async def delete_group(settings: RabbitmqSettings, topic: str, group: str) -> None:
    """See `reliamq.spi.DeletesGroups.delete_group`."""
    names.check_names(topic, group, is_external=True)

    with translate_errors(settings, f"deleting group '{group}' of topic '{topic}'", at_startup=True):
        async with open_connection(settings, "groups") as connection:
            topics = await _topics_with_group(connection, settings, topic, group)

            await _lock_out_consumers(connection, settings, topics, group)
            for name in reversed(topics):  # so that a partly deleted group is still listed
                await _delete(connection, settings, name, group)
            if topics:
                await wait_for_other_nodes(connection)


async def _topics_with_group(connection: Connection, settings: RabbitmqSettings, topic: str, group: str) -> list[str]:
    """Return those of a topic and its return topic that have the group."""
    topics = []
    for name in names.with_return_topic(topic, group):
        try:
            if await group_exists(connection, settings, name, group):
                topics.append(name)
        except ChannelAccessRefused:  # a user needs no permission on a return topic that does not exist
            if name == topic or await exchange_exists(connection, settings, name):
                raise
    return topics


async def _lock_out_consumers(
    connection: Connection, settings: RabbitmqSettings, topics: Sequence[str], group: str
) -> None:
    """Delete the group's members exchanges, or raise ConfigurationError if it has a consumer.

    Every consumer binds a queue to that exchange before it consumes, so this checks and fences in one step. Consumer
    counts would not do, because the broker reports 0 for a quorum queue whose leader is slow.
    """
    for index, topic in enumerate(topics):
        try:
            async with open_topology(connection, settings) as topology:
                await topology.delete_exchange(names.members_exchange(topic, group), if_unused=True)
        except (ChannelAccessRefused, ChannelPreconditionFailed) as error:
            async with open_topology(connection, settings) as topology:
                for earlier in topics[:index]:
                    await topology.declare_members_exchange(earlier, group)

            if isinstance(error, ChannelAccessRefused):
                raise
            raise ConfigurationError(
                f"group '{group}' of topic '{topic}' has a live consumer; stop its workers first. An unreachable "
                "worker counts as live until the broker closes its connection"
            ) from error


async def _delete(connection: Connection, settings: RabbitmqSettings, topic: str, group: str) -> None:
    partitions = await count_partitions(connection, settings, topic, group)
    while await queue_exists(connection, settings, names.ledger_queue(topic, group, partitions)):
        partitions += 1  # the count was deleted by hand, or an early version recorded two

    async with open_topology(connection, settings) as topology:
        await topology.declare_tombstone(topic, group, partitions)

        # Exchanges go first, so that no more publisher confirms depend on the queues
        for exchange in (names.sorting_exchange, names.others_exchange, names.group_exchange):
            await topology.delete_exchange(exchange(topic, group))
        for partition in reversed(range(partitions)):
            await topology.delete_queue(names.partition_queue(topic, group, partition))
            await topology.delete_queue(names.ledger_queue(topic, group, partition))
        await topology.delete_queue(names.checkpoint_queue(topic, group))

        if await exchange_exists(connection, settings, names.members_exchange(topic, group)):
            raise BrokerUnavailable(
                settings.url,
                f"group '{group}' of topic '{topic}' was declared during its deletion, and may be incomplete; "
                "delete or declare it again",
            )

        for count in names.PARTITION_COUNTS:  # last, so that a repeated call finds the group
            await topology.delete_exchange(names.partition_count_exchange(topic, group, count))
