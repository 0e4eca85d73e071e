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

import anyio
import anyio.lowlevel

from reliamq.brokers.contract import OpenPublisher, TopicPublisher
from reliamq.brokers.routes import Routes, describe_unknown_topic
from reliamq.publishing import ConfirmingPublisher
from reliamq.runtime.tasks import end_tasks, keep_until_it_ends
from reliamq.settings import PublisherSettings
from reliamq.spi import Backend, Confirmation, Message, Rejected, Unroutable

__all__ = ["RoutingPublisher", "open_publisher"]

logger = logging.getLogger("reliamq")


@asynccontextmanager
async def open_publisher(
    backend: Backend, limits: PublisherSettings, connect: OpenPublisher
) -> AsyncIterator[ConfirmingPublisher]:
    """Run one broker's publisher during the block, and then wait for outstanding confirmations (P7)."""
    async with connect(backend) as sender:
        publisher = ConfirmingPublisher(
            sender,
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


@dataclass(frozen=True, slots=True)
class RoutingPublisher:
    """Passes each message to the publisher of its topic's broker."""

    routes: Routes
    publishers: Mapping[str, TopicPublisher]

    def publish(self, message: Message, *, deadline: timedelta) -> Awaitable[Confirmation]:
        broker = self.routes.find(message.topic)
        if broker is None or broker.name not in self.publishers:
            return _raise(Unroutable(message.topic, message.id, describe_unknown_topic(message.topic)))

        return self.publishers[broker.name].publish(message, deadline=deadline)


async def _raise(error: Rejected) -> Confirmation:
    raise error
