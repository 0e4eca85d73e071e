"""Finds the topics that need no declaration, with a few requests to the management API.

AMQP cannot list bindings. Without the API, only declaring a binding again ensures that it exists, and each such request
is a write to the cluster's metadata store.
"""

from __future__ import annotations

import asyncio
import logging
import time
import uuid
from collections.abc import Mapping, Sequence
from itertools import count
from typing import TypeGuard

from aiormq.exceptions import ChannelAccessRefused, ChannelPreconditionFailed
from pamqp.commands import Exchange, Queue

from reliamq.spi import TopicSpec
from reliamq_rabbitmq.audit.checker import SHARED_QUEUE_PREFIX
from reliamq_rabbitmq.audit.management import Binding, ManagementClient, ManagementError, Resource
from reliamq_rabbitmq.audit.rules import AS_DECLARED
from reliamq_rabbitmq.audit.values import TopologySnapshot, describe_arguments
from reliamq_rabbitmq.catalog import definitions, names
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import await_reply, temporary_channel

__all__ = ["Inventory", "take_inventory"]

logger = logging.getLogger("reliamq.rabbitmq")
CATCH_UP_DELAYS = (0.0, 0.05, 0.1, 0.2, 0.4)
"""The seconds before each lookup of a new queue, of which the API's node may learn later than the connected one."""
FRESH_SECONDS = 2.0
"""An audit that follows the declaration within this time uses the same listing."""


async def take_inventory(
    connection: Connection, settings: RabbitmqSettings, management: ManagementClient, specs: Sequence[TopicSpec]
) -> Inventory | None:
    """List the topology of these topics, or return None if it is unknown. The client's errors pass through."""
    topics = [spec.name for spec in specs]
    try:
        if (queues := await _list_current_queues(connection, settings, management, topics)) is None:
            return None

        exchanges = await management.exchanges([*topics, names.DELAYS])
        return Inventory(specs, exchanges, queues, await management.bindings(), settings.replicas)
    except (ManagementError, ChannelAccessRefused, ChannelPreconditionFailed) as error:
        logger.info("cannot compare the topology with the management API, so it is declared again: %s", error)
        return None


async def _list_current_queues(
    connection: Connection, settings: RabbitmqSettings, management: ManagementClient, topics: Sequence[str]
) -> Mapping[str, Resource] | None:
    """Return the topics' and the shared queues, or None if the API does not show a queue that is created now.

    In that case, its node is cut off or belongs to another cluster, and may list a binding that does not exist here.
    """
    name = f"{SHARED_QUEUE_PREFIX}marker-{uuid.uuid4()}"
    async with temporary_channel(connection, settings) as channel:
        await await_reply(channel.queue_declare(name, exclusive=True), settings.request_timeout_seconds)
        try:
            for delay in CATCH_UP_DELAYS:
                await asyncio.sleep(delay)
                queues = await management.queues([SHARED_QUEUE_PREFIX, *(f"{topic}/" for topic in topics)])
                if name in queues:
                    return queues

            logger.info("the management API lags behind the cluster, so the topology is declared again")
            return None
        finally:
            await await_reply(channel.queue_delete(name), settings.request_timeout_seconds)


class Inventory:
    """Compares the definitions of topics with what the management API has listed.

    Attributes:
        intact: The topics that have all their exchanges, queues and bindings, with each group's number of partitions.
    """

    def __init__(
        self,
        specs: Sequence[TopicSpec],
        exchanges: Mapping[str, Resource],
        queues: Mapping[str, Resource],
        bindings: Sequence[Binding],
        replicas: int,
    ) -> None:
        self._exchanges = exchanges
        self._queues = queues
        self._queue_arguments = names.quorum_arguments(replicas)
        self._bindings: dict[tuple[str, str], list[Binding]] = {}
        for binding in bindings:
            self._bindings.setdefault((binding.source, binding.destination), []).append(binding)

        found = {spec.name: self._partitions_if_intact(spec) for spec in specs}
        self.intact = {topic: partitions for topic, partitions in found.items() if partitions is not None}
        self._snapshot = TopologySnapshot.of(exchanges, queues, bindings)
        self._listed_at = time.monotonic()

    def snapshot_for(self, specs: Sequence[TopicSpec]) -> TopologySnapshot | None:
        """Return the listing if it is fresh, and covers these topics."""
        is_fresh = time.monotonic() - self._listed_at < FRESH_SECONDS
        return self._snapshot if is_fresh and all(spec.name in self.intact for spec in specs) else None

    def _partitions_if_intact(self, spec: TopicSpec) -> Mapping[str, int] | None:
        """Return each group's number of partitions, or None if anything is missing or different."""
        topic = spec.name
        if not self._has(definitions.topic_exchange(topic)) or not self._has_queue(names.facts_queue(topic)):
            return None

        partitions = {group.name: self._intact_partitions(topic, group.name) for group in spec.groups}
        return partitions if all(partitions.values()) else None

    def _intact_partitions(self, topic: str, group: str) -> int:
        """Return a group's number of partitions, or 0 if the group is incomplete or is getting more."""
        recorded = [
            partitions
            for partitions in names.PARTITION_COUNTS
            if names.partition_count_exchange(topic, group, partitions) in self._exchanges
        ]
        if len(recorded) != 1:
            return 0

        (partitions,) = recorded
        deletions = next(
            number for number in count() if names.tombstone_exchange(topic, group, number) not in self._exchanges
        )
        wanted = definitions.group_exchanges(topic, group) + definitions.group_routes(
            topic, group, partitions, deletions
        )
        queues = names.group_queues(topic, group, partitions)
        return partitions if all(map(self._has, wanted)) and all(map(self._has_queue, queues)) else 0

    def _has_queue(self, name: str) -> bool:
        found = self._queues.get(name)
        return _is_permanent(found) and describe_arguments(found, self._queue_arguments) == AS_DECLARED

    def _has(self, request: definitions.Definition) -> bool:
        """Return whether the broker would accept a request without changing anything."""
        arguments = request.arguments or {}
        if isinstance(request, Exchange.Declare):
            found = self._exchanges.get(request.exchange)
            return _is_permanent(found) and (found.type, found.arguments) == (request.exchange_type, arguments)

        if isinstance(request, Queue.Bind):
            ends = request.exchange, request.queue
            kind = "queue"
        else:
            ends = request.source, request.destination
            kind = "exchange"
        return any(
            (binding.destination_type, binding.routing_key, binding.arguments) == (kind, request.routing_key, arguments)
            for binding in self._bindings.get(ends, ())
        )


def _is_permanent(resource: Resource | None) -> TypeGuard[Resource]:
    return resource is not None and resource.durable and not resource.auto_delete and not resource.internal
