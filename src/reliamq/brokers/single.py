"""The broker of an application that has only one."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial

import anyio

from reliamq.brokers.availability import open_when_available, retry_until_available
from reliamq.brokers.contract import Instrument, PublisherOpener
from reliamq.brokers.deferred import DeferredPublisher
from reliamq.brokers.publishing import open_publisher
from reliamq.brokers.status import BrokerStatus, open_group_reader
from reliamq.settings import Settings
from reliamq.spi import Backend, Publisher, TopicSpec

__all__ = ["SingleBroker"]


class SingleBroker:
    """Implements `reliamq.brokers.Brokers` for one backend. Startup waits for the broker, and its errors are raised."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._declared_at: float | None = None

    def backend_for(self, topic: str) -> Backend:
        return self._backend

    def backends(self) -> Sequence[Backend]:
        return [self._backend]

    def split(self, specs: Sequence[TopicSpec]) -> Mapping[str | None, tuple[Backend, Sequence[TopicSpec]]]:
        return {None: (self._backend, specs)}

    def declared_at(self, topic: str) -> float | None:
        return self._declared_at

    async def prepare_publisher(
        self, settings: Settings, audit: Callable[[], Awaitable[None]], instrument: Instrument, *, deferred: bool
    ) -> PublisherOpener:
        async def declare() -> None:
            await audit()
            self._declared_at = time.monotonic()

        if deferred:
            return DeferredPublisher(self._backend, settings, declare, instrument).open

        await retry_until_available(self._backend, declare, max_wait=settings.start_deadline.total_seconds())
        return partial(open_publisher, self._backend, settings.publisher, instrument)

    @asynccontextmanager
    async def open_relay_publisher(self, instrument: Instrument, stop: anyio.Event) -> AsyncIterator[Publisher]:
        async with open_when_available(self._backend, self._backend.publisher, stop=stop) as publisher:
            yield instrument(publisher, self._backend.name)

    @asynccontextmanager
    async def open_status(self, specs: Sequence[TopicSpec]) -> AsyncIterator[Callable[[], Awaitable[BrokerStatus]]]:
        async def read() -> BrokerStatus:
            return BrokerStatus.from_groups(specs, await read_groups())

        async with open_group_reader(self._backend, specs) as read_groups:
            yield read
