"""Declares a consumer group without undoing a concurrent change of its number of partitions."""

from __future__ import annotations

from contextlib import AsyncExitStack

from aiormq.exceptions import ChannelNotFoundEntity

from reliamq_rabbitmq.catalog.facts import lock_topic
from reliamq_rabbitmq.catalog.names import partition_count_exchange
from reliamq_rabbitmq.catalog.propagation import wait_for_queue_registration
from reliamq_rabbitmq.catalog.topology import NO_QUEUE, count_partitions, exchange_exists, open_topology
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.client import Connection

__all__ = ["bind_group", "declare_group"]


async def declare_group(
    connection: Connection, settings: RabbitmqSettings, topic: str, group: str, partitions: int
) -> int:
    """Declare a group's queues and bindings, and return its number of partitions; see `bind_group`."""
    async with open_topology(connection, settings) as topology:
        if await topology.declare_partitions(topic, [group], partitions):
            await wait_for_queue_registration()
    return await bind_group(connection, settings, topic, group, partitions)


async def bind_group(
    connection: Connection, settings: RabbitmqSettings, topic: str, group: str, partitions: int
) -> int:
    """Declare the bindings of a group whose queues the nodes have saved, and return its number of partitions.

    `partitions` is the number that the caller has read, which may be outdated. The bindings for an outdated number
    would route each message to two queues, so they are declared under the lock that `add_partitions` holds.
    """
    async with open_topology(connection, settings) as topology, AsyncExitStack() as stack:
        try:
            await stack.enter_async_context(lock_topic(connection, settings, topic))
        except ChannelNotFoundEntity as error:  # without that queue, no process can add partitions
            if NO_QUEUE not in str(error):
                raise

        current = partitions
        if not await exchange_exists(connection, settings, partition_count_exchange(topic, group, partitions)):
            current = await count_partitions(connection, settings, topic, group) or partitions
        if current == partitions:
            await topology.declare_routes(topic, group, partitions)
            return partitions

    return await declare_group(connection, settings, topic, group, current)
