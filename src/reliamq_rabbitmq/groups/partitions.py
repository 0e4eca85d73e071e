"""Raises the number of partitions of all groups of a topic; see `reliamq.spi.AddsPartitions`.

The existing queues stay, so that their consumers continue and delayed retries return to them. Only their bindings
change. A group's number is that of its lowest `names.partition_count_exchange`. The old one is deleted last, so an
interrupted change still shows the old number, and the next call repeats it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from reliamq.spi import ConfigurationError
from reliamq_rabbitmq.catalog import names
from reliamq_rabbitmq.catalog.facts import TopicFacts, lock_topic, read_facts, write_facts
from reliamq_rabbitmq.catalog.propagation import wait_for_other_nodes, wait_for_queue_registration
from reliamq_rabbitmq.catalog.topology import Topology, count_partitions, exchange_exists, is_deleted, open_topology
from reliamq_rabbitmq.groups.listing import list_groups
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import open_connection, translate_errors

__all__ = ["add_partitions", "count_topic_partitions"]


async def count_topic_partitions(settings: RabbitmqSettings, topics: Sequence[str]) -> Mapping[str, int]:
    """See `reliamq.spi.AddsPartitions.count_partitions`."""
    for topic in topics:
        names.check_names(topic)

    counts: dict[str, int] = {}
    with translate_errors(settings, "counting partitions", at_startup=True):
        async with open_connection(settings, "partitions") as connection:
            for topic in topics:
                if facts := await read_facts(connection, settings, topic):
                    counts[topic] = _lowest(settings, facts, await _count_by_group(connection, settings, topic))

    return counts


async def add_partitions(settings: RabbitmqSettings, topic: str, count: int, *, dry_run: bool) -> None:
    """See `reliamq.spi.AddsPartitions.add_partitions`."""
    names.check_names(topic)
    names.check_partition_count(topic, count)

    with translate_errors(settings, f"adding partitions to topic '{topic}'", at_startup=True):
        async with open_connection(settings, "partitions") as connection:
            facts = await read_facts(connection, settings, topic)
            if facts is None:
                raise ConfigurationError(f"topic '{topic}' does not exist; start an application that declares it")

            groups = await _count_by_group(connection, settings, topic)
            if _lowest(settings, facts, groups) < count:
                await _check_permissions(connection, settings, topic, _with_fewer(groups, count))
                if not dry_run:
                    await write_facts(connection, settings, topic, facts.max_message_bytes, (), count)
                    await _widen_groups(connection, settings, topic, count)
            elif not dry_run:  # another process may have just finished
                await wait_for_other_nodes(connection)


def _lowest(settings: RabbitmqSettings, facts: TopicFacts, groups: Mapping[str, int]) -> int:
    return min(groups.values(), default=facts.partitions or settings.lanes)


def _with_fewer(groups: Mapping[str, int], count: int) -> Sequence[str]:
    return [group for group, partitions in groups.items() if partitions < count]


async def _count_by_group(connection: Connection, settings: RabbitmqSettings, topic: str) -> Mapping[str, int]:
    listing = (await list_groups(settings, [topic]))[topic]
    return {
        group: partitions
        for group in sorted(listing.names)
        if not await is_deleted(connection, settings, topic, group)
        and (partitions := await count_partitions(connection, settings, topic, group))
    }


async def _check_permissions(
    connection: Connection, settings: RabbitmqSettings, topic: str, groups: Sequence[str]
) -> None:
    """Raise ChannelAccessRefused unless this user may configure the groups, by deleting exchanges that never exist."""
    async with open_topology(connection, settings) as topology:
        for group in groups:
            await topology.delete_exchange(names.partition_count_exchange(topic, group, 0))


async def _widen_groups(connection: Connection, settings: RabbitmqSettings, topic: str, count: int) -> None:
    # Groups are listed again, because only those that are declared from now on get the topic's new number
    groups = _with_fewer(await _count_by_group(connection, settings, topic), count)

    async with open_topology(connection, settings) as topology:
        if await topology.declare_partitions(topic, groups, count):  # this is slow, so it is done without the lock
            await wait_for_queue_registration()

        async with lock_topic(connection, settings, topic):
            for group in groups:
                recorded = [
                    partitions
                    for partitions in names.PARTITION_COUNTS
                    if await exchange_exists(
                        connection, settings, names.partition_count_exchange(topic, group, partitions)
                    )
                ]
                if recorded and recorded[0] < count:
                    await _reroute(topology, topic, group, count, recorded)

            await wait_for_other_nodes(connection)  # the next owner of the lock must not read the old number


async def _reroute(topology: Topology, topic: str, group: str, count: int, recorded: Sequence[int]) -> None:
    """Replace the bindings of the `recorded` numbers, in such an order that every routing key always has a queue."""
    await topology.declare_partition_count(topic, group, count)
    await topology.declare_routes(topic, group, count)

    for partitions in sorted(set(recorded) - {count}, reverse=True):
        await topology.delete_routes(topic, group, partitions)
        await topology.delete_exchange(names.partition_count_exchange(topic, group, partitions))
