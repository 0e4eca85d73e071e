"""The broker of an application that has only one."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial

import anyio

from reliamq.brokers.availability import open_when_available
from reliamq.brokers.contract import OpenPublisher
from reliamq.brokers.status import BrokerStatus, open_group_reader
from reliamq.spi import Backend, Publisher, TopicSpec

__all__ = ["SingleBroker"]


class SingleBroker:
    """Implements `reliamq.brokers.Brokers` for one backend."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def backend_for(self, topic: str) -> Backend:
        return self._backend

    def backends(self) -> Sequence[Backend]:
        return [self._backend]

    def split(self, specs: Sequence[TopicSpec]) -> Mapping[str | None, tuple[Backend, Sequence[TopicSpec]]]:
        return {None: (self._backend, specs)}

    @asynccontextmanager
    async def open_relay_publisher(self, connect: OpenPublisher, stop: anyio.Event) -> AsyncIterator[Publisher]:
        async with open_when_available(self._backend, partial(connect, self._backend), stop=stop) as publisher:
            yield publisher

    @asynccontextmanager
    async def open_status(self, specs: Sequence[TopicSpec]) -> AsyncIterator[Callable[[], Awaitable[BrokerStatus]]]:
        async def read() -> BrokerStatus:
            return BrokerStatus.from_groups(specs, await read_groups())

        async with open_group_reader(self._backend, specs) as read_groups:
            yield read
