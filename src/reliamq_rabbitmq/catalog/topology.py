"""Declares and deletes the queues, exchanges and bindings of topics, consumer groups and delayed retries."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

from aiormq.exceptions import ChannelAccessRefused, ChannelNotFoundEntity, ChannelPreconditionFailed
from pamqp.base import Frame
from pamqp.commands import Exchange, Queue

from reliamq.spi import Foreign
from reliamq_rabbitmq.catalog import definitions, names
from reliamq_rabbitmq.catalog.propagation import wait_for_queue_registration
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel, ConnectionLost
from reliamq_rabbitmq.wire.client import Connection, TopologyChannel
from reliamq_rabbitmq.wire.connection import (
    await_replies,
    await_reply,
    close,
    close_channel,
    new_channel,
    temporary_channel,
    version_of,
)

__all__ = [
    "NO_QUEUE",
    "PREDECLARED_EXCHANGE",
    "Topology",
    "all_exchanges_exist",
    "count_consumers",
    "count_deletions",
    "count_partitions",
    "exchange_exists",
    "group_exists",
    "is_deleted",
    "open_topology",
    "queue_exists",
    "require_metadata_store",
    "unless_refused",
]

QUEUE_TIMEOUT_FACTOR = 3
"""Declaring a quorum queue may take this many request timeouts, because its members must start."""
NO_QUEUE = "no queue"
"""The broker's reply text for a missing queue. An unresponsive queue has the same reply code, but another text."""
NO_EXCHANGE = "no exchange"
PREDECLARED_EXCHANGE = "amq.fanout"
"""An exchange that exists in every virtual host."""
ABSENT_EXCHANGE = "reliamq.absent/"
"""An exchange that never exists, and on which a worker has write permission."""
CONFIGURE_ONLY_LOOKUPS = {(4, 2, 6), (4, 3, 0)}
"""The versions in which a passive declare needs the configure permission."""


class Topology:
    """Declares and deletes queues and exchanges on one channel. Declarations are idempotent."""

    def __init__(self, connection: Connection, settings: RabbitmqSettings, channel: Channel) -> None:
        self._connection = connection
        self._settings = settings
        self.channel = channel
        self._client = TopologyChannel(connection, channel)

    async def declare_topic(self, topic: str) -> None:
        """Declare a topic's exchange, and the queue that stores its message size limit."""
        await self._request_all([definitions.topic_exchange(topic)])
        await self.declare_journal(names.facts_queue(topic))

    async def declare_partition_count(self, topic: str, group: str, partitions: int) -> None:
        """Record on the broker how many partitions a new group has; `count_partitions` reads it."""
        await self._declare_exchange(names.partition_count_exchange(topic, group, partitions), "fanout")

    async def declare_routes(self, topic: str, group: str, partitions: int) -> None:
        """Route a topic's messages to a group with this number of partitions, after `declare_partitions`."""
        deletions = await count_deletions(self._connection, self._settings, topic, group)
        await self._request_all(definitions.group_routes(topic, group, partitions, deletions))

    async def delete_routes(self, topic: str, group: str, partitions: int) -> None:
        """Delete the bindings that only a group with this number of partitions has."""
        exchange = names.group_exchange(topic, group)
        for partition in range(partitions):
            key = names.partition_binding_key(partition, partitions)
            await self._request(self.channel.exchange_unbind(exchange, names.sorting_exchange(topic, group), key))
            await self._request(
                self.channel.queue_unbind(names.partition_queue(topic, group, partition), exchange, key)
            )

    async def declare_external_group(self, topic: str, group: str, external: Foreign) -> None:
        """Declare a group with one partition on an external exchange or queue, which must already exist."""
        if await self.declare_external_queues(topic, group, external):
            await wait_for_queue_registration()
        await self.declare_external_routes(topic, group, external)

    async def declare_external_queues(self, topic: str, group: str, external: Foreign) -> bool:
        """Like `declare_partitions`, for a group of an external topic."""
        if external.queue is None:
            return await self.declare_partitions(topic, [group], 1, is_external=True)

        await self.declare_members_exchange(topic, group)
        await self.declare_journal(names.ledger_queue(topic, group, 0))
        return False

    async def declare_external_routes(self, topic: str, group: str, external: Foreign) -> None:
        """Like `declare_routes`, for a group of an external topic."""
        if external.queue is None:
            deletions = await count_deletions(self._connection, self._settings, topic, group)
            await self._request_all(definitions.partition_bindings(topic, group, 1, deletions))
            for route in names.routes_of(external):
                await self._bind_exchange(names.group_exchange(topic, group), topic, route)

        await self.declare_partition_count(topic, group, 1)  # last, so that a group with a partition count is complete

    async def declare_members_exchange(self, topic: str, group: str) -> None:
        """Declare the exchange without which no consumer can join a group."""
        await self._request_all([definitions.members_exchange(topic, group)])

    async def declare_tombstone(self, topic: str, group: str, partitions: int) -> None:
        """Record another deletion of a group; `count_deletions` reads it."""
        number = await count_deletions(self._connection, self._settings, topic, group)
        await self._declare_exchange(names.tombstone_exchange(topic, group, number), "fanout")

        # Retries of the first release lack the fallback header, and would block the delay queues of all topics
        if await exchange_exists(self._connection, self._settings, names.delay_queue(0)):
            queues = [names.partition_queue(topic, group, partition) for partition in range(partitions)]
            await self.declare_dead_letter_queue()
            await self._declare_dead_letter_fallback(names.DESTINATION_HEADER, queues)

    async def declare_partitions(
        self, topic: str, groups: Sequence[str], partitions: int, *, is_external: bool = False
    ) -> bool:
        """Declare each group's exchange and members exchange, and the queue and ledger of each partition.

        Returns:
            Whether a queue may be new. If so, call `wait_for_queue_registration` before `declare_routes`.
        """
        queues: list[str] = []
        later_exchanges: list[str] = []
        for group in groups:
            await self._request_all(definitions.group_exchanges(topic, group))
            queues += names.group_queues(topic, group, partitions)

            later_exchanges.append(names.partition_count_exchange(topic, group, partitions))
            if not is_external:
                later_exchanges.append(names.others_exchange(topic, group))

        arguments = names.quorum_arguments(self._settings.replicas)
        return await self._declare_queues(dict.fromkeys(queues, arguments), later_exchanges)

    async def _declare_dead_letter_fallback(self, header: str, values: Iterable[str]) -> None:
        """Route due retries with one of these header values to the dead-letter queue if their own queue is gone."""
        await self._request_all(definitions.return_exchanges())
        await self._declare_exchange(names.DEAD_LETTERS, "fanout")
        await self._bind_queue(names.DEAD_LETTERS, names.DEAD_LETTERS)
        for value in values:
            await self._bind_exchange(names.DELAYS_RETURN, names.DELAYS_OVER, **{"x-match": "all", header: value})

    async def declare_dead_letter_queue(self) -> None:
        await self.declare_queues({names.DEAD_LETTERS: names.quorum_arguments(self._settings.replicas)})

    async def declare_delay_queues(self) -> None:
        """Declare the chain of delay queues; see `reliamq_rabbitmq.delays`."""
        last_exchange = names.delay_queue(names.DELAY_QUEUE_COUNT - 1)
        await self.declare_queues(names.shared_queues(self._settings.replicas), [last_exchange])
        await self._declare_dead_letter_fallback(names.DEAD_LETTER_FALLBACK_HEADER, [names.YES])

        below = names.DELAYS_OVER
        for step in range(names.DELAY_QUEUE_COUNT):
            name = names.delay_queue(step)
            await self._declare_exchange(name, "topic")
            await self._bind_queue(name, name, _delay_binding_key(step, "1"))
            await self._bind_exchange(below, name, _delay_binding_key(step, "0"))
            below = name

    async def declare_queues(
        self, queues: Mapping[str, Mapping[str, Any]], later_exchanges: Collection[str] = ()
    ) -> None:
        """Declare queues for messages. If any is new, wait until the nodes have saved it.

        Args:
            queues: The arguments of each queue, by name.
            later_exchanges: Exchanges that exist once the caller's declaration is complete. If one is missing, another
                process may have just created the queues, so they count as new.

        Raises:
            ChannelPreconditionFailed: A queue exists with other arguments, or the broker accepts no more queues.
        """
        if await self._declare_queues(queues, later_exchanges):
            await wait_for_queue_registration()

    async def _declare_queues(self, queues: Mapping[str, Mapping[str, Any]], later_exchanges: Collection[str]) -> bool:
        """Like `declare_queues`, but return whether any is new instead of waiting."""
        is_complete = await all_exchanges_exist(self._connection, self._settings, later_exchanges)
        is_new = not is_complete or not await queue_exists(self._connection, self._settings, *queues)

        requests = [Queue.Declare(queue=name, durable=True, arguments=dict(queues[name])) for name in queues]
        try:
            await self._request_all(requests, QUEUE_TIMEOUT_FACTOR)
        except ChannelPreconditionFailed:  # the difference may be acceptable
            await self._reopen_channel()
            for name, arguments in queues.items():
                await self._declare_queue(name, arguments)
        return is_new

    async def declare_journal(self, name: str) -> None:
        """Declare a queue for reliamq's own records. It holds no messages, so this does not wait for the nodes."""
        await self._declare_queue(name, names.quorum_arguments(self._settings.replicas))

    # --- single requests -------------------------------------------------------------------------------------------

    async def _declare_queue(self, name: str, arguments: Mapping[str, Any]) -> None:
        """Declare a quorum queue. An existing queue that differs only in its initial member count is accepted."""
        wanted = dict(arguments)
        try:
            await self._request(self._client.declare_queue(name, durable=True, arguments=wanted), QUEUE_TIMEOUT_FACTOR)
        except ChannelPreconditionFailed as error:
            if f"'{names.GROUP_SIZE}'" not in str(error):  # the audit reports a different member count
                raise
            await self._reopen_channel()

    async def _reopen_channel(self) -> None:
        """Replace the channel, which the broker closes when it refuses a request."""
        self.channel = await new_channel(self._connection, self._settings)
        self._client = TopologyChannel(self._connection, self.channel)

    async def delete_queue(self, name: str) -> None:
        """Delete a queue with its messages and bindings, if it exists."""
        await self._request(self._client.queue_delete(name), QUEUE_TIMEOUT_FACTOR)

    async def delete_exchange(self, name: str, *, if_unused: bool = False) -> None:
        """Delete an exchange if it exists. With `if_unused`, one with bindings raises ChannelPreconditionFailed."""
        await self._request(self._client.exchange_delete(name, if_unused=if_unused))

    async def _declare_exchange(self, name: str, kind: str) -> None:
        await self._request(self._client.declare_exchange(name, kind, durable=True))

    async def _bind_exchange(self, name: str, source: str, routing_key: str = "", **arguments: str) -> None:
        exchange = await self._client.get_exchange(name, ensure=False)  # sends no request
        await self._request(exchange.bind(source, routing_key, arguments=dict(arguments)))

    async def _bind_queue(self, name: str, exchange: str, routing_key: str = "", **arguments: str) -> None:
        queue = await self._client.get_queue(name, ensure=False)  # sends no request
        await self._request(queue.bind(exchange, routing_key, arguments=dict(arguments)))

    async def _request(self, request: Awaitable[object], timeout_factor: int = 1) -> None:
        await await_reply(request, timeout_factor * self._settings.request_timeout_seconds)

    async def _request_all(self, requests: Sequence[Frame], timeout_factor: int = 1) -> None:
        await await_replies(self.channel, requests, timeout_factor * self._settings.request_timeout_seconds)


def _delay_binding_key(step: int, digit: str) -> str:
    """Return the binding key for messages that wait in a delay queue (digit "1") or skip it (digit "0")."""
    return ".".join(["*"] * (names.DELAY_QUEUE_COUNT - 1 - step) + [digit, "#"])


@asynccontextmanager
async def open_topology(connection: Connection, settings: RabbitmqSettings) -> AsyncIterator[Topology]:
    """Open a channel for the `with` block, to declare queues and exchanges."""
    topology = Topology(connection, settings, await new_channel(connection, settings))
    try:
        yield topology
    finally:
        await close_channel(topology.channel)


async def unless_refused[T](lookup: Awaitable[T]) -> T | None:
    """Return the result of a lookup, or None if this user may not see the queue or exchange.

    From RabbitMQ 4.2.6 on, a passive declare needs a permission on the name. A publisher has none on a topic's groups.
    """
    try:
        return await lookup
    except ChannelAccessRefused:
        return None


async def exchange_exists(connection: Connection, settings: RabbitmqSettings, name: str) -> bool:
    """Return whether an exchange exists. Raises ChannelAccessRefused; see `unless_refused`."""
    return await all_exchanges_exist(connection, settings, [name])


async def all_exchanges_exist(connection: Connection, settings: RabbitmqSettings, exchanges: Collection[str]) -> bool:
    """Like `exchange_exists`, for several exchanges in one round trip."""
    if not exchanges:
        return True

    try:
        async with temporary_channel(connection, settings) as channel:
            lookups = [Exchange.Declare(exchange=name, passive=True) for name in exchanges]
            await await_replies(channel, lookups, settings.request_timeout_seconds)
    except ChannelNotFoundEntity as error:
        if NO_EXCHANGE not in str(error):
            raise
        return False
    except ChannelAccessRefused:
        if version_of(connection) in CONFIGURE_ONLY_LOOKUPS:
            found = [await unless_refused(_readable_exchange_exists(connection, settings, name)) for name in exchanges]
            if None not in found:
                return all(found)
        raise
    return True


async def _readable_exchange_exists(connection: Connection, settings: RabbitmqSettings, name: str) -> bool:
    """Look up an exchange with the read permission, through a binding that fails and names its missing source first."""
    try:
        async with temporary_channel(connection, settings) as channel:
            await await_reply(channel.exchange_bind(ABSENT_EXCHANGE, name), settings.request_timeout_seconds)
    except ChannelNotFoundEntity as error:
        if NO_EXCHANGE not in str(error):
            raise
        return f"'{ABSENT_EXCHANGE}'" in str(error)
    return True


async def queue_exists(connection: Connection, settings: RabbitmqSettings, *queues: str) -> bool:
    """Return whether each of these queues exists."""
    try:
        async with temporary_channel(connection, settings) as channel:
            lookups = [Queue.Declare(queue=name, passive=True) for name in queues]
            await await_replies(channel, lookups, settings.request_timeout_seconds)
    except ChannelNotFoundEntity as error:
        if NO_QUEUE not in str(error):
            raise
        return False
    return True


async def count_consumers(connection: Connection, settings: RabbitmqSettings, queue: str) -> int:
    """Return the number of a queue's consumers. The broker also reports 0 if the queue's leader is slow."""
    async with temporary_channel(connection, settings) as channel:
        reply = await await_reply(channel.queue_declare(queue, passive=True), settings.request_timeout_seconds)
    return reply.consumer_count or 0


async def require_metadata_store(connection: Connection, settings: RabbitmqSettings) -> None:
    """Raise ConnectionLost if the node reports everything as missing, as it does after a full disk has stopped Khepri.

    Call this before concluding that a missing queue or exchange is lost.
    """
    try:
        is_running = await exchange_exists(connection, settings, PREDECLARED_EXCHANGE)
    except ChannelAccessRefused:  # the node has allowed the caller's lookup, so it can still read its permissions
        return
    if not is_running:
        await close(connection)  # such a node accepts no login, so the next connection goes to another
        raise ConnectionLost("the node's metadata store is not running; check its disk space, and restart it")


async def count_partitions(connection: Connection, settings: RabbitmqSettings, topic: str, group: str) -> int:
    """Return how many partitions a group has, or 0 if it is not declared."""
    # Two processes of an early version could record different counts concurrently. The smaller one wins,
    # as it does while partitions are being added.
    for count in names.PARTITION_COUNTS:
        if await exchange_exists(connection, settings, names.partition_count_exchange(topic, group, count)):
            return count
    return 0


async def group_exists(connection: Connection, settings: RabbitmqSettings, topic: str, group: str) -> bool:
    """Return whether a group exists, even if it is only partly declared or deleted."""
    if await exchange_exists(connection, settings, names.members_exchange(topic, group)):
        return True
    return await count_partitions(connection, settings, topic, group) > 0


async def count_deletions(connection: Connection, settings: RabbitmqSettings, topic: str, group: str) -> int:
    """Return how often a group of this name was deleted."""
    count = 0
    while await exchange_exists(connection, settings, names.tombstone_exchange(topic, group, count)):
        count += 1
    return count


async def is_deleted(connection: Connection, settings: RabbitmqSettings, topic: str, group: str) -> bool:
    """Return whether a group was deleted on purpose, and has not been declared since."""
    if await exchange_exists(connection, settings, names.members_exchange(topic, group)):
        return False
    return await count_deletions(connection, settings, topic, group) > 0
