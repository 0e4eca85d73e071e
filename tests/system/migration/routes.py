"""Follows the phases of the topics on a broker, to time faults more exactly than `reliamq status` allows."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from reliamq.backends import open_backend
from reliamq.deployment.registry.snapshot import parse
from reliamq.spi import ReliamqError
from tests.system.migration.brokers import Broker

POLL_SECONDS = 0.25


class Routes:
    """What a broker's metadata has said.

    Attributes:
        phases: The latest phase of each topic that has a route.
        changes: The Unix time, the topic and the new phase of each change.
    """

    def __init__(self) -> None:
        self.phases: dict[str, str] = {}
        self.changes: list[tuple[float, str, str]] = []

    def any_is(self, phase: str) -> bool:
        return phase in self.phases.values()

    def times_of(self, topic: str, phase: str) -> list[float]:
        return [at for at, *change in self.changes if change == [topic, phase]]


@contextmanager
def follow_routes(broker: Broker, note: Callable[[str], None]) -> Iterator[Routes]:
    """Read the routes in a thread until the block ends, also across an outage."""
    routes = Routes()
    stop = threading.Event()

    async def read_until_stopped() -> None:
        async with open_backend(broker.url).metadata() as metadata:
            while not stop.is_set():
                snapshot = parse(await metadata.read(), time.monotonic())
                phases = {topic: entry.value.phase for topic, entry in snapshot.routes.items()}
                for topic, phase in sorted(phases.items() - routes.phases.items()):
                    routes.changes.append((time.time(), topic, phase))
                    note(f"{topic} is {phase} on {broker.name}")

                routes.phases = phases
                await asyncio.sleep(POLL_SECONDS)

    def follow() -> None:
        while not stop.wait(POLL_SECONDS):
            with suppress(ReliamqError):
                asyncio.run(read_until_stopped())

    thread = threading.Thread(target=follow, name=f"routes on {broker.name}")
    thread.start()
    try:
        yield routes
    finally:
        stop.set()
        thread.join()
