"""The publisher for one broker, which is replaced when a topic has got more partitions."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import anyio

from reliamq.brokers.connection import BackgroundConnection, closing_all
from reliamq.deployment.registry.watcher import Watcher
from reliamq.spi import Message, Outcome, Publisher

__all__ = ["Endpoint", "open_endpoint"]

CLOCK_SKEW_SECONDS = 600.0
"""A change of partitions that seems to be this much older than a publisher has certainly preceded it."""
CONNECT_SECONDS = 2.0


@dataclass(eq=False, slots=True)
class _Generation:
    """A publisher, which may have cached the partitions that each topic had when it was opened.

    Attributes:
        publisher: The publisher, or the connection that opens it.
        opened_at: When opening began, on the monotonic clock.
        epochs: The epoch of each resized topic whose partitions it is known to have.
        sends: The number of running calls.
    """

    publisher: Publisher | BackgroundConnection[Publisher]
    opened_at: float
    epochs: dict[str, int] = field(default_factory=dict)
    sends: int = 0


class Endpoint:
    """Sends batches to one broker.

    Attributes:
        watcher: The watcher of the broker's routes.
    """

    def __init__(self, watcher: Watcher, first: _Generation, connections: set[BackgroundConnection[Publisher]]) -> None:
        self.watcher = watcher
        self._generation = first
        self._connections = connections
        self._retired: list[_Generation] = []

    def start(self) -> None:
        """Connect in the background, so that a cutover does not wait for that."""
        if isinstance(self._generation.publisher, BackgroundConnection):
            self._generation.publisher.start()

    async def send(
        self, batch: Sequence[Message], topics: Collection[str], deadline: float, chained: bool
    ) -> Sequence[Outcome]:
        """Send a batch with these topics; see `reliamq.spi.Publisher.send`."""
        if self.watcher.snapshot is not None and self.watcher.snapshot.routes:
            self._replace_if_outdated(topics)
        if self._retired:
            await self._close_retired()

        generation = self._generation
        generation.sends += 1
        try:
            publisher = generation.publisher
            if isinstance(publisher, BackgroundConnection):
                publisher = publisher.client or await _wait_for(publisher, deadline)
            return await publisher.send(batch, deadline=deadline, chained=chained)
        finally:
            generation.sends -= 1

    def _replace_if_outdated(self, topics: Collection[str]) -> None:
        routes = {} if self.watcher.snapshot is None else self.watcher.snapshot.routes
        resized = {topic: routes[topic] for topic in topics if topic in routes and routes[topic].value.partitions}

        for topic, entry in resized.items():
            generation = self._generation
            is_newer = generation.opened_at >= min(entry.seen_at, entry.written_at + CLOCK_SKEW_SECONDS)
            if not is_newer and generation.epochs.get(topic) != entry.value.epoch:
                self._replace()
            self._generation.epochs[topic] = entry.value.epoch

    def _replace(self) -> None:
        backend = self.watcher.backend
        connection = BackgroundConnection("the publisher with the added partitions", backend, backend.publisher)
        self._connections.add(connection)
        self._retired.append(self._generation)
        self._generation = _Generation(connection, time.monotonic())

    async def _close_retired(self) -> None:
        idle = [generation for generation in self._retired if not generation.sends]
        self._retired = [generation for generation in self._retired if generation.sends]

        for generation in idle:
            if isinstance(generation.publisher, BackgroundConnection):
                await generation.publisher.close()
                self._connections.discard(generation.publisher)


async def _wait_for(connection: BackgroundConnection[Publisher], deadline: float) -> Publisher:
    """Return the publisher, or raise BrokerUnavailable if it does not open shortly."""
    with anyio.move_on_after(min(CONNECT_SECONDS, deadline - time.monotonic())):
        await connection.wait_for_first_attempt()
    return connection.require()


@asynccontextmanager
async def open_endpoint(
    watcher: Watcher, publisher: Publisher | BackgroundConnection[Publisher], opened_at: float
) -> AsyncIterator[Endpoint]:
    """Yield an endpoint that starts with this publisher, and close the connections afterwards."""
    connections = {publisher} if isinstance(publisher, BackgroundConnection) else set()
    async with closing_all(connections):
        yield Endpoint(watcher, _Generation(publisher, opened_at), connections)
