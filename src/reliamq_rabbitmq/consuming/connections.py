"""The connections that a worker's consumers share: one for consuming, and one for publishing, which an alarm may block.

Each consumer has its own channels, so a refused request affects no other. A consumer gets a further pair if the
existing ones are closed, unresponsive, blocked, or at the broker's `channel_max`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from math import inf

from reliamq.runtime.sharing import Instance
from reliamq.runtime.tasks import background_tasks, end_tasks
from reliamq_rabbitmq.consuming.heartbeats import Heartbeats
from reliamq_rabbitmq.consuming.queue_monitor import QueueMonitor
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import close, new_channel, open_connection
from reliamq_rabbitmq.wire.servers import avoid_node

__all__ = ["ConnectionPair", "ConnectionPool"]

CHANNELS_PER_PARTITION = 3
"""For its queue, its ledger, and a lookup."""
CHANNELS_PER_CONSUMER = 4
"""For heartbeats and lookups, with a margin for channels that are closing."""
BLOCKED_CHECK_SECONDS = 0.2


class ConnectionPair:
    """Two connections to one node, and the periodic work that their consumers share.

    Attributes:
        consuming: Nothing may be published on it.
        reserved: How many channels its consumers may need.
        is_retired: Whether it takes no more consumers.
        served_at: When a probe was last sent that the broker then confirmed, on the monotonic clock.
    """

    def __init__(self, settings: RabbitmqSettings, consuming: Connection, publishing: Connection) -> None:
        self._settings = settings
        self.consuming = consuming
        self.publishing = publishing
        self.heartbeats = Heartbeats()
        self.queues = QueueMonitor(consuming, settings)
        self.reserved = 0
        self.is_retired = False
        self.opened_at = time.monotonic()
        self.served_at = -inf
        self._spare_writers: list[Channel] = []

    @property
    def is_open(self) -> bool:
        return self.consuming.is_opened and self.publishing.is_opened

    def has_room(self, channels: int) -> bool:
        return self.is_open and not self.is_retired and self.reserved + channels <= self.consuming.channel_max

    async def abandon(self) -> None:
        """Close both connections, so that the broker releases all their partitions, and avoid their node."""
        self.is_retired = True
        avoid_node(self.consuming)
        avoid_node(self.publishing)
        await asyncio.gather(close(self.consuming), close(self.publishing))

    @asynccontextmanager
    async def reserve(self, channels: int) -> AsyncIterator[Channel | None]:
        """Reserve channels for a consumer, and yield its channel for publishing, or None if an alarm prevents that."""
        self.reserved += channels
        writer = None
        try:
            writer = await self._get_writer()
            yield writer
        except TimeoutError:
            # A node that still confirms probes is only slow. Another pair would add heartbeats to all workers.
            if time.monotonic() - self.served_at > self._settings.request_timeout_seconds:
                self.is_retired = True
            raise
        finally:
            self.reserved -= channels
            if writer is not None:  # a blocked connection can neither close a channel nor open one
                self._spare_writers.append(writer)

    async def _get_writer(self) -> Channel | None:
        while self._spare_writers:
            if (writer := self._spare_writers.pop()).is_alive:
                return writer
        if await self.publishing.is_blocked():
            return None

        opening = asyncio.create_task(new_channel(self.publishing, self._settings, confirms=True))
        try:
            while not (await asyncio.wait({opening}, timeout=BLOCKED_CHECK_SECONDS))[0]:
                if await self.publishing.is_blocked():
                    return None
            return opening.result()
        finally:
            await end_tasks({opening})


class ConnectionPool:
    """Opens a pair of connections for its first consumer, and closes it after its last."""

    def __init__(self, settings: RabbitmqSettings, purpose: str) -> None:
        self._open_pair = partial(_open_pair, settings, purpose)
        self._instances: list[Instance[ConnectionPair]] = []

    @asynccontextmanager
    async def use(self, partitions: int) -> AsyncIterator[tuple[ConnectionPair, Channel]]:
        """Provide a pair and a channel for publishing, for a consumer of a group with this many partitions.

        Raises the errors of `wire.connection.connect`, and those of the client.
        """
        channels = CHANNELS_PER_CONSUMER + CHANNELS_PER_PARTITION * partitions
        tried: set[Instance[ConnectionPair]] = set()
        while True:
            existing = next((instance for instance in self._instances if instance not in tried), None)
            instance = existing or self._add_instance()
            tried.add(instance)

            async with instance as pair:
                if pair.has_room(channels) or (existing is None and not pair.reserved):
                    async with pair.reserve(channels) as writer:
                        if writer is not None:
                            yield pair, writer
                            return

    def _add_instance(self) -> Instance[ConnectionPair]:
        instance: Instance[ConnectionPair] = Instance(self._open_pair, lambda: self._instances.remove(instance))
        self._instances.append(instance)
        return instance


@asynccontextmanager
async def _open_pair(settings: RabbitmqSettings, purpose: str) -> AsyncIterator[ConnectionPair]:
    async with (
        open_connection(settings, purpose) as consuming,
        open_connection(settings, f"attempts of {purpose}", near=consuming) as publishing,
    ):
        # Each channel still limits its unconfirmed messages
        consuming.remove_write_limit()
        publishing.remove_write_limit()

        pair = ConnectionPair(settings, consuming, publishing)
        async with background_tasks(pair.heartbeats.run(), pair.queues.run(), name=f"RabbitMQ {purpose}"):
            yield pair
