"""Opens the publisher behind `Topic.publish`, for one broker or for several.

Each broker has its own publisher and limits, so messages that wait for one broker do not use up the others' capacity.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

import anyio
import anyio.lowlevel

from reliamq.brokers.connection import BackgroundConnection, connecting_at_startup
from reliamq.brokers.contract import Instrument, TopicPublisher
from reliamq.brokers.routes import Routes, describe_unknown_topic
from reliamq.publishing import ConfirmingPublisher
from reliamq.runtime.tasks import end_tasks, keep_until_it_ends
from reliamq.settings import PublisherSettings, Settings
from reliamq.spi import Backend, BrokerUnavailable, Confirmation, Message, Rejected, Unroutable

__all__ = ["open_publisher", "open_routing_publisher"]

logger = logging.getLogger("reliamq")


@asynccontextmanager
async def open_publisher(
    backend: Backend, limits: PublisherSettings, instrument: Instrument
) -> AsyncIterator[ConfirmingPublisher]:
    """Run one broker's publisher during the block, and then wait for outstanding confirmations (P7)."""
    async with backend.publisher() as sender:
        publisher = ConfirmingPublisher(
            instrument(sender, backend.name),
            batch=limits.batch,
            max_messages=limits.in_flight,
            max_bytes=limits.in_flight_bytes,
        )
        # No task group, because pytest-asyncio enters and exits a fixture in different tasks
        sending = asyncio.ensure_future(publisher.run())
        keep_until_it_ends(sending)

        unconfirmed: Sequence[str] = ()
        try:
            await anyio.lowlevel.checkpoint()  # let the task start, so that other threads can publish
            yield publisher
        finally:
            with anyio.CancelScope(shield=True):  # a cancelled application must also report the messages in doubt
                try:
                    unconfirmed = await publisher.drain(limits.close_deadline)
                finally:
                    await end_tasks({sending})

            if unconfirmed:
                logger.error("closed with %d unconfirmed: %s", len(unconfirmed), ", ".join(unconfirmed))


@asynccontextmanager
async def open_routing_publisher(
    routes: Routes, settings: Settings, instrument: Instrument
) -> AsyncIterator[TopicPublisher]:
    """Declare, audit and connect each broker. For an unavailable broker, this continues in the background.

    A broker's permanent error, such as DurabilityError or NotPermitted, is raised.
    """
    publishers = {}
    for broker in routes.in_use():
        broker.durability_check.reset()
        connect = partial(open_publisher, broker.backend, settings.publisher, instrument)
        publishers[broker.name] = broker.audited_connection(connect)

    async with connecting_at_startup(publishers.values(), settings):
        yield _RoutingPublisher(routes, publishers)


@dataclass(frozen=True, slots=True)
class _RoutingPublisher:
    """Passes each message to the publisher of its topic's broker, or rejects it at once if that has not connected."""

    routes: Routes
    publishers: Mapping[str, BackgroundConnection[ConfirmingPublisher]]

    def publish(self, message: Message, *, deadline: timedelta) -> Awaitable[Confirmation]:
        broker = self.routes.find(message.topic)
        if broker is None or broker.name not in self.publishers:
            return _raise(Unroutable(message.topic, message.id, describe_unknown_topic(message.topic)))

        try:
            return self.publishers[broker.name].require().publish(message, deadline=deadline)
        except BrokerUnavailable as error:
            return _raise(Rejected(message.topic, message.id, str(error)), error)


async def _raise(error: Rejected, cause: Exception | None = None) -> Confirmation:
    raise error from cause
