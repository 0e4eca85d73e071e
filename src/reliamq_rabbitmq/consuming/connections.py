"""The connections that a worker's consumers share: one for consuming, and one for publishing, which an alarm may block.

Each consumer has its own channels, so a refused request affects no other. A consumer gets a further pair if the
existing ones are closed, unresponsive, blocked, or at the broker's `channel_max`.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from math import inf

from reliamq.runtime.sharing import Instance
from reliamq.runtime.tasks import background_tasks, end_tasks
from reliamq.spi import BrokerUnavailable, ConfigurationError
from reliamq_rabbitmq.consuming.heartbeats import Heartbeats
from reliamq_rabbitmq.consuming.queue_monitor import QueueMonitor
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import close, new_channel, open_connection
from reliamq_rabbitmq.wire.servers import avoid_node

__all__ = ["ConnectionPair", "ConnectionPool"]

logger = logging.getLogger("reliamq.rabbitmq")
CHANNELS_PER_PARTITION = 3
"""For its queue, its ledger, and a lookup."""
CHANNELS_PER_CONSUMER = 4
"""For heartbeats and lookups, with a margin for channels that are closing."""
BLOCKED_CHECK_SECONDS = 0.2
SEARCH_PAUSE_SECONDS = 2.0


class ConnectionPair:
    """Two connections to one node, and the periodic work that their consumers share.

    Attributes:
        consuming: Nothing may be published on it.
        reserved: How many channels its consumers may need.
        is_retired: Whether it takes no more consumers.
        probed_at: When a probe was last sent.
        served_at: When a probe was last sent that the broker then confirmed, on the monotonic clock.
        answered_at: When a queue last confirmed a probe, however late, or delivered a message.
    """

    def __init__(self, settings: RabbitmqSettings, consuming: Connection, publishing: Connection) -> None:
        self._settings = settings
        self.consuming = consuming
        self.publishing = publishing
        self.heartbeats = Heartbeats()
        self.queues = QueueMonitor(consuming)
        self.reserved = 0
        self.is_retired = False
        self.opened_at = time.monotonic()
        self.probed_at = -inf
        self.served_at = -inf
        self.answered_at = -inf
        self._silent_at = -inf
        self._search: asyncio.Task[None] | None = None
        self._has_other_node = False
        self._spare_writers: list[Channel] = []

    @property
    def is_open(self) -> bool:
        return self.consuming.is_opened and self.publishing.is_opened

    def has_room(self, channels: int) -> bool:
        return self.is_open and not self.is_retired and self.reserved + channels <= self.consuming.channel_max

    def is_stalled(self, unserved_seconds: float, limit: float) -> bool:
        """Return whether new connections would help a node that has served no consumer for this long. Poll this.

        A node on the minority side of a network partition keeps sending heartbeats. A completely silent node is left
        only for another that accepts a connection. Otherwise it is probably frozen, and will continue where it stopped.
        """
        if not self._is_silent(limit):
            self._has_other_node = False
            return min(unserved_seconds, time.monotonic() - self._silent_at) >= limit

        self._silent_at = time.monotonic()
        if unserved_seconds < limit:
            return False
        if self._search is None or self._search.done():
            self._search = asyncio.create_task(self._search_node(limit), name="search for another RabbitMQ node")
        return self._has_other_node

    def _is_silent(self, limit: float) -> bool:
        longest = max(self.consuming.silent_seconds, self.publishing.silent_seconds)
        return longest > min(self._settings.heartbeat_seconds, limit)

    async def _search_node(self, limit: float) -> None:
        avoid_node(self.consuming)
        try:
            async with open_connection(self._settings, "search for another node"):
                self._has_other_node = self._is_silent(limit)
        except (BrokerUnavailable, ConfigurationError) as error:
            logger.debug("no other node accepts a connection: %s", error)
        await asyncio.sleep(SEARCH_PAUSE_SECONDS)

    async def end_search(self) -> None:
        if self._search is not None:
            await end_tasks({self._search})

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
            # A node whose queues still answer is only slow. Another pair would add heartbeats to all workers.
            if time.monotonic() - self.answered_at > self._settings.request_timeout_seconds:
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
            try:
                yield pair
            finally:
                await pair.end_search()
