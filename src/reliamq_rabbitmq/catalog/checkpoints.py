"""Stores the checkpoints by which the core detects that the broker went back in time.

Each group has a quorum queue of checkpoints. A write appends a record. A read waits to become the queue's single active
consumer, returns the highest record, and removes the others.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial

from aiormq.exceptions import ChannelNotFoundEntity

from reliamq.spi import BrokerUnavailable
from reliamq_rabbitmq.catalog.names import checkpoint_queue
from reliamq_rabbitmq.catalog.topology import NO_QUEUE, open_topology
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel, ConnectionLost, PublishResult, Received
from reliamq_rabbitmq.wire.channel_pool import ChannelPool
from reliamq_rabbitmq.wire.concurrency import map_concurrently
from reliamq_rabbitmq.wire.connection import await_reply, translate_errors
from reliamq_rabbitmq.wire.frames import Outgoing, header_table, media_type
from reliamq_rabbitmq.wire.journal import DEFAULT_EXCHANGE, expired_marker, open_journal, publish_when_running

__all__ = ["RabbitmqCheckpoints", "open_checkpoints"]

TEXT = media_type("text/plain")
NO_HEADERS = header_table(())
READ_TIMEOUT_FACTOR = 3
"""A read may take this many request timeouts, because it waits for those of other processes."""


class RabbitmqCheckpoints:
    """Reads and writes the checkpoints of consumer groups.

    Both methods raise BrokerUnavailable, or NotPermitted if the user lacks a permission.
    """

    _are_lost_together = True  # their queues are separate from the messages', so none says more about its own group
    _min_restore_seconds = 0.1  # a restore restarts the nodes, and a write fails while they are down

    def __init__(self, settings: RabbitmqSettings, pool: ChannelPool) -> None:
        self._settings = settings
        self._pool = pool
        self._running_queues: set[str] = set()

    async def read(self, groups: Sequence[tuple[str, str]]) -> Sequence[int]:
        """Return the checkpoint of each (topic, group), or 0 if it has none."""
        return await self._for_each(groups, self._read)

    async def write(self, groups: Sequence[tuple[str, str]], value: int) -> None:
        """Store a checkpoint for each (topic, group) as durably as messages. A higher stored value stays."""
        await self._for_each(groups, partial(self._write_checkpoint, value=value))

    async def _for_each[T](
        self, groups: Sequence[tuple[str, str]], operation: Callable[[Channel, str], Awaitable[T]]
    ) -> list[T]:
        queues = [checkpoint_queue(topic, group) for topic, group in groups]

        try:
            with translate_errors(self._settings, "updating checkpoints", at_startup=True):
                writer = await self._pool.get(self._deadline())
                return await map_concurrently(writer.owner, partial(operation, writer), queues)
        except BrokerUnavailable:
            await self._pool.close()  # a consumer that could not be closed would block the readers of other processes
            raise

    async def _read(self, writer: Channel, queue: str) -> int:
        if queue in self._running_queues:
            try:
                return await self._read_and_compact(writer, queue)
            except ChannelNotFoundEntity as error:
                if NO_QUEUE not in str(error):
                    raise

        # The queue may be missing, or still starting
        await self._store(writer, expired_marker(queue))
        return await self._read_and_compact(writer, queue)

    async def _read_and_compact(self, writer: Channel, queue: str) -> int:
        records: list[Received] = []
        async with open_journal(writer.owner, self._settings, queue, records.append, writer) as journal:
            await await_reply(journal.read_earlier(), READ_TIMEOUT_FACTOR * self._settings.request_timeout_seconds)

            ordered = sorted(records, key=_value_of)
            if len(ordered) > 1:
                await journal.remove([record.tag for record in ordered[:-1]])

        return _value_of(ordered[-1]) if ordered else 0

    async def _write_checkpoint(self, writer: Channel, queue: str, *, value: int) -> None:
        await self._store(writer, Outgoing(DEFAULT_EXCHANGE, queue, TEXT, NO_HEADERS, b"%d" % value))

    async def _store(self, writer: Channel, record: Outgoing) -> None:
        """Publish a record. Declare its queue if that is missing, and wait for one that is starting."""
        queue = record.routing_key
        self._running_queues.discard(queue)
        result = await publish_when_running(writer, record, self._settings.request_timeout_seconds)
        if result is PublishResult.RETURNED:
            await self._declare(writer, queue)
            result = await publish_when_running(writer, record, self._settings.request_timeout_seconds)

        if result is not PublishResult.CONFIRMED:
            raise ConnectionLost(f"queue '{queue}' did not confirm a checkpoint: {writer.lost or result.value}")
        self._running_queues.add(queue)

    async def _declare(self, writer: Channel, queue: str) -> None:
        async with open_topology(writer.owner, self._settings) as topology:
            await topology.declare_journal(queue)

    def _deadline(self) -> float:
        return time.monotonic() + self._settings.request_timeout_seconds


def _value_of(record: Received) -> int:
    return int(record.body) if record.body.isdigit() else 0


@asynccontextmanager
async def open_checkpoints(settings: RabbitmqSettings) -> AsyncIterator[RabbitmqCheckpoints]:
    """Open the checkpoints for the `with` block. The first read or write connects."""
    pool = ChannelPool(settings, "checkpoints")
    try:
        yield RabbitmqCheckpoints(settings, pool)
    finally:
        await pool.close()
