"""Publishes the messages of an application with several brokers.

Each broker has a publisher and limits of its own, so messages that wait for one broker take no room from the others.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

from reliamq.app.relay import open_publisher
from reliamq.brokers.connection import BackgroundConnection, closing_all, try_all
from reliamq.brokers.multi import Brokers
from reliamq.brokers.routes import Routes, unknown_topic
from reliamq.publishing import ConfirmingPublisher
from reliamq.settings import Settings
from reliamq.spi import BrokerUnavailable, Confirmation, Message, Rejected, Unroutable

__all__ = ["Publishers", "open_publishers"]

LEAST_START_SECONDS = 5.0
"""Even with a shorter `start_deadline` the brokers have so long for their audits, because one broker has too."""


@asynccontextmanager
async def open_publishers(brokers: Brokers, settings: Settings) -> AsyncIterator[Publishers]:
    """Declare, audit and open each broker.  Go on without brokers that are away, and do it for them when they come.

    Raises what a broker raises that waiting does not mend, such as DurabilityError or NotPermitted.
    """
    publishers = {}
    for broker in brokers.routes.in_use():
        broker.shelter.forget()
        publishers[broker.name] = broker.audited(partial(open_publisher, broker.backend, settings.publisher))
    async with closing_all(publishers.values()):
        await try_all(publishers.values(), max(settings.start_deadline.total_seconds(), LEAST_START_SECONDS))
        for publisher in publishers.values():
            if (fault := publisher.lasting_fault()) is not None:
                raise fault
        yield Publishers(brokers.routes, publishers)


@dataclass(frozen=True, slots=True)
class Publishers:
    """Hands each message to the publisher of its topic's broker.  publishers: by the names of their brokers."""

    routes: Routes
    publishers: Mapping[str, BackgroundConnection[ConfirmingPublisher]]

    def publish(self, message: Message, *, deadline: timedelta) -> Awaitable[Confirmation]:
        """Publish as `ConfirmingPublisher.publish` does.  A broker that has not come yet rejects at once."""
        broker = self.routes.find(message.topic)
        if broker is None or broker.name not in self.publishers:
            return _raise(Unroutable(message.topic, message.id, unknown_topic(message.topic)))
        try:
            return self.publishers[broker.name].now().publish(message, deadline=deadline)
        except BrokerUnavailable as error:
            return _raise(Rejected(message.topic, message.id, str(error)), error)


async def _raise(error: Rejected, cause: Exception | None = None) -> Confirmation:
    raise error from cause
