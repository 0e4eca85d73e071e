"""The state that all subscriptions of one backend share in one event loop."""

from __future__ import annotations

import secrets
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from typing import Protocol

from reliamq_rabbitmq.consuming.connections import ConnectionPool
from reliamq_rabbitmq.consuming.handovers import HandoverLimit
from reliamq_rabbitmq.consuming.spill import SpillFile
from reliamq_rabbitmq.settings import RabbitmqSettings

__all__ = ["Worker", "open_worker"]


class Consumer(Protocol):
    """See `reliamq_rabbitmq.consuming.membership.Membership`."""

    label: str
    partition_count: int


class Worker:
    """A process's subscriptions.

    Attributes:
        id: Identifies the worker in all its groups. Older workers sort first.
    """

    def __init__(self, settings: RabbitmqSettings, spill_file: SpillFile) -> None:
        self.id = f"{time.time_ns():016x}{secrets.token_hex(4)}"
        self.connections = ConnectionPool(settings, "consumers")
        self.handovers = HandoverLimit()
        self.spill_file = spill_file
        self._consumers: set[Consumer] = set()

    @contextmanager
    def running(self, consumer: Consumer) -> Iterator[None]:
        """Count a consumer in the ranks during the block, also while it is out of its group."""
        self._consumers.add(consumer)
        try:
            yield
        finally:
            self._consumers.remove(consumer)

    def rank_of(self, consumer: Consumer) -> int:
        """Return how many groups with the same or a still unknown number of partitions sort before a consumer's."""
        similar = {other.label for other in self._consumers if other.partition_count in (0, consumer.partition_count)}
        return sum(label < consumer.label for label in similar)


@asynccontextmanager
async def open_worker(settings: RabbitmqSettings) -> AsyncIterator[Worker]:
    """Provide the state for the `with` block. This does not connect."""
    with closing(SpillFile()) as spill_file:
        yield Worker(settings, spill_file)
