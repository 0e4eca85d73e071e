"""Connects the claim checks of an application's topics to its publisher, its relay and its startup.

`reliamq.claim_check` is imported only if a topic has a claim check, because it needs an optional library.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from typing import Any

from reliamq.app.extensions import Extension
from reliamq.brokers import Brokers, TopicPublisher
from reliamq.settings import Settings
from reliamq.spi import Publisher
from reliamq.stores import Databases
from reliamq.topics import Topic

__all__ = ["PacketLimitExtension", "publisher_with_uploads", "relay_publisher_with_uploads", "with_claim_check"]

logger = logging.getLogger("reliamq.claim_check")

Topics = Mapping[str, Topic[Any]]


def with_claim_check(topics: Iterable[Topic[Any]]) -> Sequence[Topic[Any]]:
    """Return those topics that have a claim check."""
    return [topic for topic in topics if topic._offloading is not None]


def publisher_with_uploads(
    publisher: TopicPublisher, topics: Topics, settings: Settings
) -> AbstractAsyncContextManager[TopicPublisher]:
    """Make the application's publisher upload large bodies. The topics must be open."""
    if not with_claim_check(topics.values()):
        return nullcontext(publisher)

    from reliamq.claim_check.publishing import uploading_publisher
    from reliamq.claim_check.transform import transforms_of

    return uploading_publisher(publisher, transforms_of(topics.values()), settings.publisher.close_deadline)


@asynccontextmanager
async def relay_publisher_with_uploads(
    publisher: Publisher, topics: Topics, *, waits: bool = False
) -> AsyncIterator[Publisher]:
    """Make a relay's publisher upload large bodies. See `reliamq.claim_check.relaying.uploading_batches`."""
    offloading = with_claim_check(topics.values())
    if not offloading:
        yield publisher
        return

    from reliamq.claim_check.relaying import uploading_batches
    from reliamq.claim_check.transform import transforms_of

    async with AsyncExitStack() as stack:
        for topic in offloading:  # a relay can run in an application that is closed
            await stack.enter_async_context(topic._opened())
        yield await stack.enter_async_context(uploading_batches(publisher, transforms_of(offloading), waits=waits))


class PacketLimitExtension(Extension):
    """Warns at startup if the database would refuse a large body. `reliamq audit` also covers tenants."""

    def __init__(self, topics: Topics) -> None:
        self._topics = topics

    async def opened(self, brokers: Brokers, databases: Databases) -> None:
        if databases.has_tenants or not databases.has_outbox or not with_claim_check(self._topics.values()):
            return

        from reliamq.claim_check.packet_limit import audit_packet_limit
        from reliamq.claim_check.transform import transforms_of

        for finding in await audit_packet_limit(await databases.engine(None), transforms_of(self._topics.values())):
            logger.warning("%s", finding)
