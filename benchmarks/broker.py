"""What the benchmarks need of a broker: its servers, its bare client, and a way to leave nothing behind."""

from __future__ import annotations

import asyncio
import uuid
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager
from importlib import import_module
from typing import ClassVar, Self

import anyio

from benchmarks.figures import OURS
from benchmarks.measuring import Send
from benchmarks.orders import TEXT
from reliamq.spi import Message

NAMES = ("embedded", "kafka", "rabbitmq", "redis", "nats", "postgresql")
BATCH = 500
"""A bare consumer asks for so many messages at once."""
type BarePublishing = Callable[[str, Sequence[Message]], AbstractAsyncContextManager[Send]]


class Broker(ABC):
    """A running broker.  url: reliamq's URL of it.

    messages: how many each contestant publishes and consumes in a round.
    texts: the text of the orders, by the name of the work that publishes them.
    keeps_messages: True if a bare consumer leaves the messages there for the next one.
    """

    title: ClassVar[str]
    messages: ClassVar[int] = 20_000
    texts: ClassVar[Mapping[str, str]] = {"publish": TEXT}
    keeps_messages: ClassVar[bool] = True

    def __init__(self, url: str) -> None:
        self.url = url

    @classmethod
    @abstractmethod
    def running(cls) -> AbstractContextManager[Self]:
        """Find or start the servers for a ``with`` block.  No event loop may be running."""

    @abstractmethod
    async def version(self) -> str:
        """Return the version of the servers."""

    @abstractmethod
    async def create(self, topic: str) -> None:
        """Create a topic for the bare client or a peer, as durable as reliamq's."""

    @abstractmethod
    async def remove(self, prefix: str) -> None:
        """Remove everything that has this text in its name."""

    @abstractmethod
    def bare_publishing(self, topic: str, ready: Sequence[Message]) -> AbstractAsyncContextManager[Send]:
        """Give the ``with`` block a function that stores the message with a number as safely as reliamq does."""

    @abstractmethod
    def bare_batches(self, topic: str) -> AsyncGenerator[Sequence[bytes]]:
        """Yield the bodies of the topic's messages, and acknowledge each batch when the next one is asked for."""

    @property
    def default_url(self) -> str:
        """reliamq's URL with the default number of partitions."""
        return self.url

    @property
    def client_url(self) -> str:
        """The URL for other libraries."""
        return self.default_url

    def our_urls(self) -> Mapping[str, str]:
        """Return the URL for each way in which reliamq takes part, by the name of the contestant."""
        return {OURS: self.url}

    def bare_publishers(self) -> Mapping[str, BarePublishing]:
        """Return the ways to publish with the bare client, by the name of the contestant."""
        return {"bare": self.bare_publishing}

    @asynccontextmanager
    async def fresh_name(self) -> AsyncIterator[str]:
        """Give the ``with`` block a prefix for its topics, and remove them at its end."""
        prefix = f"bench-{uuid.uuid4().hex[:8]}"
        try:
            yield prefix
        finally:
            await self.remove(prefix)


def running(name: str) -> AbstractContextManager[Broker]:
    """Find or start the broker with one of the ``NAMES`` for a ``with`` block."""
    return import_module(f"benchmarks.{name}").BROKER.running()


@asynccontextmanager
async def gathering(store: Callable[[list[int]], Awaitable[object]]) -> AsyncIterator[Send]:
    """Give the ``with`` block a function whose callers share one call of ``store``, which gets their numbers."""
    waiting: dict[asyncio.Future[None], int] = {}
    somebody_waits, loop = asyncio.Event(), asyncio.get_running_loop()

    def send(number: int) -> Awaitable[None]:
        waiting[stored := loop.create_future()] = number
        somebody_waits.set()
        return stored

    async def keep_storing() -> None:
        while await somebody_waits.wait():
            somebody_waits.clear()
            batch = dict(waiting)
            waiting.clear()
            await store(list(batch.values()))
            for stored in batch:
                stored.set_result(None)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(keep_storing)
        yield send
        tasks.cancel_scope.cancel()
