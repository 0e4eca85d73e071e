"""A backend with faults that show only when a process dies, a connection is cut, or time passes.

Its URL is `planted://HOST:PORT/FILE?FAULT`. The embedded broker stores the messages in the file. Each call also
talks to an echo server at the port, so that the backend has connections which the kit can cut.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from datetime import timedelta
from urllib.parse import urlsplit

from reliamq.spi import (
    Backend,
    BrokerUnavailable,
    Capabilities,
    Confirmation,
    Delivery,
    Finding,
    Message,
    Outcome,
    Publisher,
    Rejection,
    RejectionReason,
    Retry,
    Settlement,
    Storage,
    Subscription,
    TopicSpec,
    hookimpl,
)
from reliamq.testing.faults import PassingPublisher, PassingStorage, PassingSubscription
from reliamq_embedded.backend import FILE, EmbeddedBackend

CAPABILITIES = replace(FILE, networked=True)
FORGOTTEN_REDELIVERIES: set[str] = set()
"""The ids of the messages whose flag `redelivered` was lost when a consumer closed."""


@hookimpl
def reliamq_schemes() -> Mapping[str, Capabilities]:
    return {"planted": CAPABILITIES}


@hookimpl
def reliamq_backend(url: str, settings: Mapping[str, object]) -> Backend:
    return PlantedBackend(url, settings)


class PlantedBackend:
    name = "planted"
    capabilities = CAPABILITIES

    def __init__(self, url: str, settings: Mapping[str, object]) -> None:
        self.url = url
        self._parts = urlsplit(url)
        self.fault = self._parts.query
        self._inner = EmbeddedBackend(f"embedded:///{self._parts.path}", settings)
        self.dead_letters = self._inner.dead_letters

    async def ping(self, call: str) -> None:
        """Ping the echo server. If that fails, raise BrokerUnavailable, unless this call leaks on purpose."""
        try:
            reader, writer = await asyncio.open_connection(self._parts.hostname, self._parts.port)
            with closing(writer):
                writer.write(b"?")
                await reader.readexactly(1)
        except (OSError, EOFError) as error:
            if self.fault == f"{call}-leaks":
                raise ConnectionError("an error of the client") from error
            raise BrokerUnavailable(self.url, "the connection was cut") from error

    @asynccontextmanager
    async def storage(self) -> AsyncIterator[Storage]:
        async with self._inner.storage() as storage:
            yield _KeepingForAYear(storage) if self.fault == "never-removes" else storage

    @asynccontextmanager
    async def publisher(self) -> AsyncIterator[Publisher]:
        async with self._inner.publisher() as publisher:
            yield _Publisher(publisher, self)

    @asynccontextmanager
    async def subscription(self, topic: str, group: str, *, lease: timedelta) -> AsyncIterator[Subscription]:
        async with self._inner.subscription(topic, group, lease=lease) as inner:
            subscription = _Subscription(inner, self)
            yield subscription
            await subscription.close()


class _KeepingForAYear(PassingStorage):
    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        return await self.inner.declare([replace(topic, retention=timedelta(days=365)) for topic in topics])


class _Publisher(PassingPublisher):
    def __init__(self, publisher: Publisher, backend: PlantedBackend) -> None:
        super().__init__(publisher)
        self._backend = backend

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        try:
            await self._backend.ping("send")
        except BrokerUnavailable:
            if self._backend.fault == "confirms-when-cut":
                return [Confirmation(message.id) for message in batch]
            if self._backend.fault == "rejects-stored-messages":
                await self.inner.send(batch, deadline=deadline, chained=chained)
                return [Rejection(message.id, RejectionReason.UNAVAILABLE, "cut") for message in batch]
            raise
        return await self.inner.send(batch, deadline=deadline, chained=chained)


class _Subscription(PassingSubscription):
    def __init__(self, subscription: Subscription, backend: PlantedBackend) -> None:
        super().__init__(subscription)
        self._backend = backend
        self._fault = backend.fault
        self._received: list[Delivery] = []
        self._begun: list[Delivery] = []
        self._settled: list[Settlement] = []

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        await self._backend.ping("receive")
        if (
            self._fault == "stops-at-a-thousand"
            and sum(isinstance(settlement, Retry) for settlement in self._settled) >= 1000
        ):
            await asyncio.sleep(wait.total_seconds())
            return []
        deliveries = await self.inner.receive(limit, max_bytes=max_bytes, wait=wait)
        self._received += deliveries
        return [
            replace(delivery, redelivered=False) if delivery.message.id in FORGOTTEN_REDELIVERIES else delivery
            for delivery in deliveries
        ]

    async def begin(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        self._begun += deliveries
        return deliveries if self._fault == "begins-at-close" else await self.inner.begin(deliveries)

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        await self._backend.ping("settle")
        self._settled += settlements
        return [] if self._fault == "settles-at-close" else await self.inner.settle(settlements)

    async def close(self) -> None:
        if self._fault == "begins-at-close":
            await self.inner.begin(self._begun)
        if self._fault == "settles-at-close":
            await self.inner.settle(self._settled)
        if self._fault == "forgets-redeliveries":
            FORGOTTEN_REDELIVERIES.update(delivery.message.id for delivery in self._received)
