"""Sends batches with the client's producer, and replaces the producer when it can no longer be used.

Batches are written idempotently and with `acks=all`.  A refused batch does not stop the others.  The queue of its
partition finds out which messages made the broker refuse it.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from typing import Any

from aiokafka import AIOKafkaProducer, TopicPartition
from aiokafka.errors import KafkaTimeoutError, ProducerClosed
from aiokafka.producer.message_accumulator import BatchBuilder

from reliamq.parts.closing import CLOSE_SECONDS, start_whole
from reliamq.runtime.tasks import keep_until_it_ends, run_shielded
from reliamq.spi import BrokerUnavailable, NotPermitted
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.connecting import UNREACHABLE, unreachable
from reliamq_kafka.wire.failover import Failover
from reliamq_kafka.wire.private import close_at_once, is_closed, number_as_brokers_do, use_random_epoch

__all__ = ["Producers", "open_producers"]

logger = logging.getLogger("reliamq.kafka")
HANDING_SECONDS = 20.0
"""How long the client may take to learn which broker leads a partition, and to have room for the batch."""
AT_ONCE_BYTES = 32 * 1024 * 1024
"""How much may be on the way to one broker.

The client puts all of it into one request, and a broker hangs up on a request of more than 100 MiB
(`socket.request.max.bytes`), however often it is repeated.  So there is room for three times as much: for batches of
brokers that have died, whose partitions this one leads now, and for batches that are stuck.
"""
SAFE_SENDING: Mapping[str, object] = {"acks": "all", "enable_idempotence": True}


class Room:
    """Limits how many bytes are on the way to one broker."""

    def __init__(self) -> None:
        self._taken = self._stuck = 0
        self._turn, self._freed = asyncio.Lock(), asyncio.Event()

    @asynccontextmanager
    async def taken(self, size: int) -> AsyncIterator[None]:
        """Wait until `size` more bytes may be on the way to the broker, and count them while the block runs."""
        async with self._turn:  # small batches do not overtake a large one for ever
            while self._is_full(size):
                self._freed.clear()
                await self._freed.wait()
            self._taken += size
        try:
            yield
        finally:
            self._taken -= size
            self._freed.set()

    def _is_full(self, size: int) -> bool:
        taken, together = self._taken, self._taken + self._stuck  # if both are 0, a batch above the limit may go alone
        return (taken > 0 and taken + size > AT_ONCE_BYTES) or (together > 0 and together + size > 3 * AT_ONCE_BYTES)

    @contextmanager
    def stuck(self, size: int) -> Iterator[None]:
        """Let other batches pass a stuck one of `size` bytes while the block runs."""
        self._taken, self._stuck = self._taken - size, self._stuck + size
        self._freed.set()
        try:
            yield
        finally:
            self._taken, self._stuck = self._taken + size, self._stuck - size


class Producers:  # fulfils partition_queue.Wire
    """Sends batches, and replaces the client's producer when it no longer works."""

    def __init__(self, settings: KafkaSettings) -> None:
        self._settings = settings
        self._lock = asyncio.Lock()
        self._retired: dict[asyncio.Task[None], AIOKafkaProducer] = {}
        self._rooms = defaultdict[int | None, Room](Room)  # by the leader
        self.generation, self.are_connected = 0, False

    async def start(self) -> None:
        """Connect a new producer.  Raises BrokerUnavailable, NotPermitted."""
        producer = AIOKafkaProducer(**self._settings.connection(), **SAFE_SENDING)
        number_as_brokers_do(producer)
        use_random_epoch(producer)
        Failover(producer.client)
        try:
            await start_whole(producer.start(), producer.stop, "a producer")
        except UNREACHABLE as error:
            await producer.stop()
            raise await unreachable(self._settings, error) from error
        self._producer, self.are_connected = producer, True

    async def deliver(self, batch: BatchBuilder, topic: str, partition: int) -> int:
        """Store a batch, and return its first offset; -1 if that is not known.  Raises the client's exceptions."""
        producer = self._producer
        leader = producer.client.cluster.leader_for_partition(TopicPartition(topic, partition))
        room, size = self._rooms[leader], batch.size()
        async with room.taken(size):
            on_its_way = await _hand_over(producer, batch, topic, partition)
            done, _ = await asyncio.wait({on_its_way}, timeout=self._settings.request_timeout_seconds)
            with nullcontext() if done else room.stuck(size):  # for example, replicas are away
                stored = await on_its_way
        return -1 if stored is None or stored.offset is None else int(stored.offset)

    async def replace(self, generation: int) -> None:
        """Replace producer number `generation`, unless another caller has done so or no new one can connect."""
        # After one refused batch, aiokafka's idempotent producer never recovers its numbering of that partition
        # (aio-libs/aiokafka#1017).  The old producer finishes the batches that it has
        async with self._lock:
            if generation != self.generation:  # another caller has replaced it
                return
            old = self._producer
            with suppress(BrokerUnavailable, NotPermitted):
                await self.start()
            if self._producer is old:  # other partitions go on with it, and this one will ask again
                return
            self.generation += 1
            retired = asyncio.create_task(_retire(old), name="retired producer")
            keep_until_it_ends(retired)
            self._retired[retired] = old
            retired.add_done_callback(self._retired.pop)

    async def stop(self) -> None:
        """Close all producers within a limited time.  Batches that are on their way may be stored."""
        # The client would wait for replicas for ever
        await run_shielded(self._stop_all())

    async def _stop_all(self) -> None:
        retiring = dict(self._retired)
        for task, producer in retiring.items():
            if not is_closed(producer):  # it waits for batches that may never be stored
                task.cancel()
        open_ones = [one for one in {self._producer, *retiring.values()} if not is_closed(one)]
        stopping = [asyncio.create_task(_stop(one, self._settings.url), name="closing producer") for one in open_ones]
        for task in stopping:
            keep_until_it_ends(task)
        ending = {*stopping, *(task for task, producer in retiring.items() if producer not in open_ones)}
        if ending:  # a late one waits for the answer to a single request, which has a limit
            await asyncio.wait(ending, timeout=2 * CLOSE_SECONDS)


async def _hand_over(
    producer: AIOKafkaProducer, batch: BatchBuilder, topic: str, partition: int
) -> asyncio.Future[Any]:
    """Give a batch to the client, and return a future for its result."""
    if is_closed(producer):  # it would wait for news of the topic that a closed client never gets
        raise ProducerClosed
    try:
        async with asyncio.timeout(HANDING_SECONDS):
            # If this is cancelled, the client does not have the batch
            on_its_way: asyncio.Future[Any] = await producer.send_batch(batch, topic, partition=partition)
    except TimeoutError:
        raise KafkaTimeoutError("the client has not taken the batch") from None
    # If nobody waits for it any more, asyncio would report a failure that nobody looked at
    on_its_way.add_done_callback(lambda stored: stored.cancelled() or stored.exception())
    return on_its_way


async def _retire(producer: AIOKafkaProducer) -> None:
    """Close a producer when all its batches are stored, however long that takes."""
    await producer.flush()
    await producer.stop()


async def _stop(producer: AIOKafkaProducer, url: str) -> None:
    """Close a producer when its batches are stored, but wait for them only for a limited time."""
    try:
        async with asyncio.timeout(CLOSE_SECONDS):
            await producer.flush()
    except TimeoutError:
        logger.warning("%s: closed while batches were on their way; they may be stored", url)
        await close_at_once(producer)
    else:
        await producer.stop()


@asynccontextmanager
async def open_producers(settings: KafkaSettings) -> AsyncIterator[Producers]:
    """Connect a producer for the block, and close it at the end.  Raises BrokerUnavailable, NotPermitted."""
    producers = Producers(settings)
    await producers.start()
    try:
        yield producers
    finally:
        await producers.stop()
