"""Sends batches with an idempotent producer and `acks=all`, and replaces the producer when it becomes unusable.

A rejected batch does not affect other batches. The partition's queue finds out which records caused the rejection.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from itertools import count
from typing import Any

from aiokafka import AIOKafkaProducer, TopicPartition
from aiokafka.errors import KafkaTimeoutError, ProducerClosed
from aiokafka.producer.message_accumulator import BatchBuilder

from reliamq.parts.closing import CLOSE_SECONDS, start_whole
from reliamq.runtime.tasks import keep_until_it_ends, run_shielded
from reliamq.spi import BrokerUnavailable, NotPermitted
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.diagnosis import UNREACHABLE, unreachable
from reliamq_kafka.wire.failover import Failover
from reliamq_kafka.wire.private.producer import force_close, is_closed, use_random_epoch, wrap_sequence_numbers

__all__ = ["ProducerManager", "open_producers"]

logger = logging.getLogger("reliamq.kafka")
ENQUEUE_SECONDS = 20.0
"""How long the producer may take to find a partition's leader and buffer space for a batch."""
MAX_IN_FLIGHT_BYTES = 32 * 1024 * 1024
"""The maximum number of bytes in flight to one broker.

aiokafka puts them all into one request, and a broker closes the connection on a request over 100 MiB
(`socket.request.max.bytes`), however often it is retried. This limit leaves room for three times as much: for stalled
batches, and for batches to partitions that the broker has taken over from failed leaders.
"""
PRODUCER_OPTIONS: Mapping[str, object] = {"acks": "all", "enable_idempotence": True}
_producer_numbers = count(1)  # brokers can apply quotas to each client id


class InFlightLimit:
    """Limits the number of bytes in flight to one broker."""

    def __init__(self) -> None:
        self._in_flight = 0
        self._stalled = 0
        self._lock = asyncio.Lock()
        self._freed = asyncio.Event()

    @asynccontextmanager
    async def reserve(self, size: int) -> AsyncIterator[None]:
        """Wait until `size` more bytes fit within the limit, and reserve them for the duration of the block."""
        async with self._lock:  # keeps small batches from starving a large one
            while self._is_full(size):
                self._freed.clear()
                await self._freed.wait()
            self._in_flight += size
        try:
            yield
        finally:
            self._in_flight -= size
            self._freed.set()

    def _is_full(self, size: int) -> bool:
        in_flight = self._in_flight
        total = self._in_flight + self._stalled

        # A batch that exceeds the limit by itself may be sent when nothing else is in flight.
        return (in_flight > 0 and in_flight + size > MAX_IN_FLIGHT_BYTES) or (
            total > 0 and total + size > 3 * MAX_IN_FLIGHT_BYTES
        )

    @contextmanager
    def stalled(self, size: int) -> Iterator[None]:
        """Let other batches pass a stalled batch of `size` bytes for the duration of the block."""
        self._in_flight = self._in_flight - size
        self._stalled = self._stalled + size
        self._freed.set()
        try:
            yield
        finally:
            self._in_flight = self._in_flight + size
            self._stalled = self._stalled - size


class ProducerManager:
    """A `BatchSender` that owns the current producer, and the retired ones that are still flushing."""

    def __init__(self, settings: KafkaSettings) -> None:
        self._settings = settings
        self._lock = asyncio.Lock()
        self._retired: dict[asyncio.Task[None], AIOKafkaProducer] = {}
        self._limits = defaultdict[int | None, InFlightLimit](InFlightLimit)  # by leader
        self.generation = 0
        self.is_connected = False

    async def start(self) -> None:
        """Connect a new producer. Raises `BrokerUnavailable` or `NotPermitted`."""
        login = self._settings.login
        options = {**self._settings.connection(), "client_id": f"aiokafka-producer-{next(_producer_numbers)}"}
        producer = AIOKafkaProducer(**options, **PRODUCER_OPTIONS)
        wrap_sequence_numbers(producer)
        use_random_epoch(producer)
        Failover(producer.client, login, options)
        try:
            await start_whole(producer.start(), producer.stop, "a producer")
        except UNREACHABLE as error:
            await producer.stop()
            raise await unreachable(self._settings, error) from error
        self._producer = producer
        self.is_connected = True

    async def deliver(self, batch: BatchBuilder, topic: str, partition: int) -> int:
        """Send a batch, and return its base offset, or -1 if that is unknown. Raises aiokafka's exceptions."""
        producer = self._producer
        leader = producer.client.cluster.leader_for_partition(TopicPartition(topic, partition))
        limit = self._limits[leader]
        size = batch.size()
        async with limit.reserve(size):
            pending = await _enqueue(producer, batch, topic, partition)
            done, _ = await asyncio.wait({pending}, timeout=self._settings.request_timeout_seconds)
            with nullcontext() if done else limit.stalled(size):  # for example, there are too few in-sync replicas
                stored = await pending
        return -1 if stored is None or stored.offset is None else int(stored.offset)

    async def replace(self, generation: int) -> None:
        """Replace the producer of this generation, unless it was already replaced or a new one cannot connect."""
        # After a rejected batch, aiokafka's idempotent producer never recovers its sequence numbers for that partition
        # (aio-libs/aiokafka#1017). The old producer still finishes the batches that it has.
        async with self._lock:
            if generation != self.generation:  # another caller has replaced it
                return

            old = self._producer
            with suppress(BrokerUnavailable, NotPermitted):
                await self.start()
            if self._producer is old:  # other partitions keep using it, and this one will ask again
                return

            self.generation += 1
            retired = asyncio.create_task(_retire(old), name="retired producer")
            keep_until_it_ends(retired)
            self._retired[retired] = old
            retired.add_done_callback(self._retired.pop)

    async def stop(self) -> None:
        """Close all producers, with a timeout. Batches in flight may still be stored."""
        # aiokafka would wait for the replicas forever.
        await run_shielded(self._stop_all())

    async def _stop_all(self) -> None:
        retiring = dict(self._retired)
        for task, producer in retiring.items():
            if not is_closed(producer):  # it is waiting for batches that may never be stored
                task.cancel()

        still_open = [producer for producer in {self._producer, *retiring.values()} if not is_closed(producer)]
        stopping = [
            asyncio.create_task(_stop(producer, self._settings.url), name="closing producer") for producer in still_open
        ]
        for task in stopping:
            keep_until_it_ends(task)

        ending = {*stopping, *(task for task, producer in retiring.items() if producer not in still_open)}
        if ending:  # a task that outlasts this waits for a single response, which has its own timeout
            await asyncio.wait(ending, timeout=2 * CLOSE_SECONDS)


async def _enqueue(producer: AIOKafkaProducer, batch: BatchBuilder, topic: str, partition: int) -> asyncio.Future[Any]:
    """Pass a batch to the producer, and return a future for its result."""
    if is_closed(producer):  # it would wait for metadata that a closed client never receives
        raise ProducerClosed

    try:
        async with asyncio.timeout(ENQUEUE_SECONDS):
            known = producer.client.cluster.partitions_for_topic(topic)
            if known is not None and partition not in known:  # it was added, and aiokafka would refuse it for minutes
                await producer.client.force_metadata_update()

            # If this is cancelled, the producer does not have the batch.
            pending: asyncio.Future[Any] = await producer.send_batch(batch, topic, partition=partition)
    except TimeoutError:
        raise KafkaTimeoutError("the producer did not accept the batch in time") from None

    # Retrieve the exception, or asyncio would log it if the caller has stopped waiting.
    pending.add_done_callback(lambda stored: stored.cancelled() or stored.exception())
    return pending


async def _retire(producer: AIOKafkaProducer) -> None:
    """Flush a producer, however long that takes, and close it."""
    await producer.flush()
    await producer.stop()


async def _stop(producer: AIOKafkaProducer, url: str) -> None:
    """Flush a producer, with a timeout, and close it."""
    try:
        async with asyncio.timeout(CLOSE_SECONDS):
            await producer.flush()
    except TimeoutError:
        logger.warning("%s: the producer was closed with batches in flight; they may still be stored", url)
        await force_close(producer)
    else:
        await producer.stop()


@asynccontextmanager
async def open_producers(settings: KafkaSettings) -> AsyncIterator[ProducerManager]:
    """Connect a producer for the duration of the block. Raises `BrokerUnavailable` or `NotPermitted`."""
    producers = ProducerManager(settings)
    await producers.start()
    try:
        yield producers
    finally:
        await producers.stop()
