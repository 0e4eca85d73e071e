"""Declares the queues and exchanges of topics and groups, and the queues where messages wait for a retry."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Mapping
from contextlib import asynccontextmanager
from typing import Any

from aiormq.connection import Connection
from aiormq.exceptions import ChannelNotFoundEntity, ChannelPreconditionFailed

from reliamq.spi import Foreign
from reliamq_rabbitmq.catalog import names
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel
from reliamq_rabbitmq.wire.connection import answered, close_channel, new_channel, short_channel

__all__ = ["NO_QUEUE", "Topology", "count_shares", "exchange_exists", "open_topology", "queue_exists"]

QUEUE_TIMES = 3
"""A new queue may take so many times longer than other requests, because its replicas must start."""
NO_QUEUE = "no queue"
"""What the broker says of a queue that is gone.  A queue that does not answer has the same reply code."""
NO_EXCHANGE = "no exchange"


class Topology:
    """Declares queues and exchanges over one channel.  What exists already may be declared again."""

    def __init__(self, connection: Connection, settings: RabbitmqSettings, channel: Channel) -> None:
        self._connection, self._settings, self.channel = connection, settings, channel

    async def topic(self, topic: str) -> None:
        """Declare the exchange of a topic, and the queue that stores how large the topic's messages may be."""
        await self._exchange(topic, "fanout")
        await self.queue(names.facts_queue(topic))

    async def mark(self, topic: str, group: str, shares: int) -> None:
        """Store on the broker how many shares a new group has; `count_shares` reads it."""
        await self._exchange(names.shares_mark(topic, group, shares), "fanout")

    async def group(self, topic: str, group: str, shares: int) -> None:
        """Declare the queues and exchanges of a group with this number of shares."""
        await self._shares(topic, group, shares)
        # Only now, when all its queues exist, the group gets messages
        await self._join(names.group_exchange(topic, group), topic)
        await self._others(topic, group, shares)

    async def foreign_group(self, topic: str, group: str, foreign: Foreign) -> None:
        """Declare a group with one share on another program's exchange or queue, which is not declared here."""
        if foreign.queue is None:
            await self._shares(topic, group, 1)
            for route in names.routes_of(foreign):
                await self._join(names.group_exchange(topic, group), topic, route)
        else:
            await self._exchange(names.members_exchange(topic, group), "fanout")
            await self.queue(names.ledger_queue(topic, group, 0))
        await self.mark(topic, group, 1)  # last, so that a group that has the mark is complete

    async def _shares(self, topic: str, group: str, shares: int) -> None:
        """Declare the exchanges of a group and of its members, and the queue and the ledger of each share."""
        exchange = names.group_exchange(topic, group)
        await self._returns()
        await self._exchange(exchange, "topic")
        await self._exchange(names.members_exchange(topic, group), "fanout")
        for share in range(shares):
            queue = names.share_queue(topic, group, share)
            await self.queue(names.ledger_queue(topic, group, share))
            await self.queue(queue)
            await self._bind(queue, exchange, names.share_pattern(share, shares))
            for source in (names.DELAYS_OVER, names.DELAYS_RETURN):
                await self._bind(queue, source, **{"x-match": "all", names.WAITS_FOR: queue})

    async def _others(self, topic: str, group: str, shares: int) -> None:
        """Let the group's first share also get messages that other programs publish with routing keys of their own."""
        sorting, others = names.sorting_exchange(topic, group), names.others_exchange(topic, group)
        # RabbitMQ has no binding for "no pattern fits", only an alternate exchange for such messages
        await self._exchange(sorting, "topic", otherwise=others)
        for share in range(shares):
            await self._join(names.group_exchange(topic, group), sorting, names.share_pattern(share, shares))
        await self._join(sorting, topic)  # a message that now reaches a queue in two ways comes there once
        await self._exchange(others, "fanout")
        await self._bind(names.share_queue(topic, group, 0), others)

    async def _returns(self) -> None:
        """Declare the exchanges through which messages return to their queues after they waited for a retry."""
        await self._exchange(names.DELAYS_OVER, "headers")
        await self._exchange(names.DELAYS_RETURN, "headers", otherwise=names.DEAD_LETTERS)

    async def ladder(self) -> None:
        """Declare the queues where messages wait for retries that are more than 30 seconds away."""
        await self._returns()
        await self._exchange(names.DEAD_LETTERS, "fanout")
        await self.queue(names.DEAD_LETTERS)
        await self._bind(names.DEAD_LETTERS, names.DEAD_LETTERS)
        await self._join(names.DELAYS_RETURN, names.DELAYS_OVER, **{"x-match": "all", names.OR_DIES: names.YES})
        below = names.DELAYS_OVER
        for step in range(names.STEPS):
            name = names.delay_step(step)
            await self._exchange(name, "topic")
            await self.queue(name, names.step_arguments(step, self._settings.replicas))
            await self._bind(name, name, _digit(step, "1"))
            await self._join(below, name, _digit(step, "0"))
            below = name

    # --- one thing -------------------------------------------------------------------------------------------------

    async def queue(self, name: str, arguments: Mapping[str, Any] | None = None) -> None:
        """Declare a quorum queue.  Raises ChannelPreconditionFailed if it exists with other arguments.

        If only its number of replicas differs, the queue stays as it is, and nothing is raised.
        arguments: such as `x-message-ttl`; None: those for the queue of a share.
        """
        wanted = dict(arguments or names.quorum_arguments(self._settings.replicas))
        try:
            await self._done(self.channel.queue_declare(name, durable=True, arguments=wanted), QUEUE_TIMES)
        except ChannelPreconditionFailed as error:
            if f"'{names.GROUP_SIZE}'" not in str(error):  # another number of replicas is reported by an audit
                raise
            self.channel = await new_channel(self._connection, self._settings)  # the broker closed the other one

    async def _exchange(self, name: str, kind: str, *, otherwise: str | None = None) -> None:
        """Declare an exchange.  kind: its AMQP type.  otherwise: the exchange for messages that fit no binding."""
        arguments = {"alternate-exchange": otherwise} if otherwise is not None else None
        await self._done(self.channel.exchange_declare(name, exchange_type=kind, durable=True, arguments=arguments))

    async def _join(self, exchange: str, source: str, routing_key: str = "", **arguments: str) -> None:
        await self._done(self.channel.exchange_bind(exchange, source, routing_key, arguments=dict(arguments) or None))

    async def _bind(self, queue: str, exchange: str, routing_key: str = "", **arguments: str) -> None:
        await self._done(self.channel.queue_bind(queue, exchange, routing_key, arguments=dict(arguments) or None))

    async def _done(self, declaring: Awaitable[object], times: int = 1) -> None:
        await answered(declaring, times * self._settings.request_timeout_seconds)


def _digit(step: int, digit: str) -> str:
    """Return the routing pattern for messages that wait 2 ** step seconds in a queue (digit "1") or skip it ("0")."""
    return ".".join(["*"] * (names.STEPS - 1 - step) + [digit, "#"])


@asynccontextmanager
async def open_topology(connection: Connection, settings: RabbitmqSettings) -> AsyncIterator[Topology]:
    """Open a channel for the `with` block, to declare queues and exchanges."""
    topology = Topology(connection, settings, await new_channel(connection, settings))
    try:
        yield topology
    finally:
        await close_channel(topology.channel)


async def exchange_exists(connection: Connection, settings: RabbitmqSettings, name: str) -> bool:
    try:
        async with short_channel(connection, settings) as channel:
            await answered(channel.exchange_declare(name, passive=True), settings.request_timeout_seconds)
    except ChannelNotFoundEntity as error:
        if NO_EXCHANGE not in str(error):
            raise
        return False
    return True


async def queue_exists(connection: Connection, settings: RabbitmqSettings, name: str) -> bool:
    try:
        async with short_channel(connection, settings) as channel:
            await answered(channel.queue_declare(name, passive=True), settings.request_timeout_seconds)
    except ChannelNotFoundEntity as error:
        if NO_QUEUE not in str(error):
            raise
        return False
    return True


async def count_shares(connection: Connection, settings: RabbitmqSettings, topic: str, group: str) -> int:
    """Return how many shares a group has; 0 if the group is not declared."""
    # Two processes of an early version could store two numbers at once.  The smaller one counts.
    for count in names.SHARE_COUNTS:
        if await exchange_exists(connection, settings, names.shares_mark(topic, group, count)):
            return count
    return 0
