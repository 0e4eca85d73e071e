"""Checks in one write that the queues of all partitions on a connection still exist.

The broker does not always send `basic.cancel` for a deleted queue. It first tries to resubscribe the consumer (in its
module `rabbit_channel`), which may succeed while the queue is being deleted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain

from reliamq_rabbitmq.catalog.topology import queue_exists
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import CLIENT_ERRORS

__all__ = ["QueueMonitor"]

CHECK_SECONDS = 10.0


class QueueMonitor:
    """Looks up the watched queues at intervals."""

    def __init__(self, connection: Connection, settings: RabbitmqSettings) -> None:
        self._connection = connection
        self._settings = settings
        self._watched: dict[Callable[[bool], None], Sequence[str]] = {}

    @property
    def is_watching(self) -> bool:
        """Whether any consumer on the connection owns a partition."""
        return bool(self._watched)

    @contextmanager
    def watching(self, queues: Sequence[str], on_check: Callable[[bool], None]) -> Iterator[None]:
        """After each check during the block, call `on_check` with whether all watched queues were found."""
        self._watched[on_check] = queues
        try:
            yield
        finally:
            del self._watched[on_check]

    async def run(self) -> None:
        """Check until cancelled."""
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            queues = list(chain.from_iterable(self._watched.values()))
            try:
                all_exist = not queues or await queue_exists(self._connection, self._settings, *queues)
            except CLIENT_ERRORS:  # each partition then looks up its own queues, and reports the error
                all_exist = False

            for on_check in self._watched:
                on_check(all_exist)
