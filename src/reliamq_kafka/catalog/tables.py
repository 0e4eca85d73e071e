"""Uses a compacted topic as a small durable table: the last record with a key is the row of that key.

A stored row is on every in-sync replica, and every later reading returns it.  Reading goes through the whole log, so a
table must be small, like the table of groups, or be read rarely, like the table of dead letters.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from typing import Any

from aiokafka import AIOKafkaConsumer, ConsumerRecord, TopicPartition
from aiokafka.errors import KafkaTimeoutError

from reliamq.spi import BrokerUnavailable, Confirmation, Outcome
from reliamq_kafka.catalog.own_topics import TABLE, create_own_topic
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import HEARD_SECONDS, Admin
from reliamq_kafka.wire.consumers import ANSWER_SECONDS, bounded, log_bounds, open_consumer
from reliamq_kafka.wire.partition_queue import PartitionQueue, PartitionQueues, Sending, outcomes_of
from reliamq_kafka.wire.producers import open_producers
from reliamq_kafka.wire.records import Headers

__all__ = ["Row", "Table", "TableWriter", "open_writer"]

POLL_MILLISECONDS = 500
ROWS_AT_ONCE = 5000
STRETCH, LONGEST_STRETCH = 1000, 32_000
"""How many offsets are read at a time when reading backwards: as a rule, and where compaction has left few records."""


@dataclass(frozen=True, slots=True)
class Row:
    """A row.  value: None if the row was removed or read without it.  offset: its place in the log; -1: not stored."""

    key: bytes
    value: bytes | None
    headers: Headers
    offset: int = -1


class Table:
    """Creates and reads a table in one topic.  largest: the most bytes of a row with its key and headers."""

    def __init__(self, admin: Admin, settings: KafkaSettings, name: str, largest: int) -> None:
        self._admin, self._settings, self.name, self.largest = admin, settings, name, largest

    async def create(self, *, may_have_fewer_copies: bool = True) -> bool:
        """Create the table's topic if it does not exist, and return whether it exists now.

        Raises BrokerUnavailable, NotPermitted.
        may_have_fewer_copies: create it even if there are too few brokers for all its replicas.
        """
        async with bounded(self._settings, f"creating {self.name}", 2 * ANSWER_SECONDS):
            configs = {"cleanup.policy": TABLE, "max.message.bytes": str(self.largest)}
            made = await create_own_topic(
                self._admin, self._settings, self.name, 1, configs, may_have_fewer_copies=may_have_fewer_copies
            )
        return bool(made)

    async def rows(
        self, wanted: Callable[[bytes], bool] = lambda key: True, *, with_values: bool = True
    ) -> Sequence[Row]:
        """Return the rows in the order of storing.  Raises BrokerUnavailable.

        wanted: returns whether to include the row with this key.  with_values: False: leave out values, to save memory.
        """
        rows: dict[bytes, Row] = {}

        def take(row: Row) -> None:
            rows.pop(row.key, None)  # a row that is put again goes to the end
            if row.value is not None and wanted(row.key):
                rows[row.key] = row if with_values else Row(row.key, None, [], row.offset)

        await self.read(take)
        return list(rows.values())

    async def read(self, take: Callable[[Row], None]) -> None:
        """Call `take` with each row in the log up to its present end, also with replaced and removed rows.

        Raises BrokerUnavailable, also if reading makes no progress for a while.
        """
        async with self._reading() as (consumer, first, end):
            await self._read_between(consumer, first, end, take)

    async def newest_first(self) -> AsyncGenerator[Sequence[Row], None]:
        """Yield the rows in pages, the last stored first.  Memory holds one page, and the keys.  Raises as `read`."""
        # Backwards, the first record of a key decides.  So a row is known to exist before the whole log is read
        seen, length = set[bytes](), STRETCH
        # A fetch at the end of the log waits for news, and the next fetch waits for that one
        async with self._reading(fetch_max_wait_ms=10) as (consumer, first, end):
            while end > first:
                start, records = max(first, end - length), list[Row]()
                await self._read_between(consumer, start, end, records.append)
                last = {row.key: row for row in records if row.key not in seen}
                seen.update(last)
                yield [row for row in reversed(records) if last.get(row.key) is row and row.value is not None]
                end, length = start, min(2 * length, LONGEST_STRETCH) if 2 * len(records) < STRETCH else STRETCH

    @asynccontextmanager
    async def _reading(self, **options: object) -> AsyncIterator[tuple[Any, int, int]]:
        """Open a consumer of the log, and yield it with the offsets at which the log begins and ends."""
        async with bounded(self._settings, f"looking for {self.name}"):
            partitions = await self._admin.partitions(self.name, patience=HEARD_SECONDS)
        if partitions is None:  # the table was never created, so it has no rows
            yield None, 0, 0
            return
        async with open_consumer(self._settings, None, **options) as consumer:
            consumer.assign([TopicPartition(self.name, 0)])
            async with bounded(self._settings, f"reading {self.name}"):
                first, end = await _bounds(consumer, self.name)
            yield consumer, first, end

    async def _read_between(
        self, consumer: AIOKafkaConsumer, position: int, end: int, take: Callable[[Row], None]
    ) -> None:
        """Call `take` with each record from the offset `position` on, and before the offset `end`."""
        part = TopicPartition(self.name, 0)
        if position < end:
            consumer.seek(part, position)
        while position < end:  # the end is always reached: Kafka keeps the last record of a compacted topic
            position = await self._read_on(consumer, part, position, end, take)

    async def _read_on(
        self, consumer: AIOKafkaConsumer, part: TopicPartition, position: int, end: int, take: Callable[[Row], None]
    ) -> int:
        """Call `take` with the next few rows, and return the offset at which to read on.

        position, end: the offsets to begin at and to stop before.
        """
        start, records = position, list[ConsumerRecord]()
        async with bounded(self._settings, f"reading {self.name}"):
            while not records and position == start:
                fetched = await consumer.getmany(part, timeout_ms=POLL_MILLISECONDS, max_records=end - start)
                records = fetched.get(part, [])
                position = int(await consumer.position(part))
        for record in records:
            if record.offset < end and record.key is not None:
                take(Row(record.key, record.value, list(record.headers), record.offset))
        return position


async def _bounds(consumer: AIOKafkaConsumer, name: str) -> tuple[int, int]:
    """Return the offsets at which a table's log begins and ends."""
    while True:  # until the caller's time is up
        try:
            return (await log_bounds(consumer, name, [0]))[0]
        except KafkaTimeoutError:  # after some nine seconds, but a new leader may come later
            continue


class TableWriter:
    """Stores and removes rows of a `Table`, in the order of the calls."""

    def __init__(self, queue: PartitionQueue, settings: KafkaSettings) -> None:
        self._queue, self._settings = queue, settings

    async def write(self, rows: Sequence[Row], *, names: Sequence[str] = (), deadline: float) -> Sequence[Outcome]:
        """Store rows, and return an outcome for each row, as `reliamq.spi.Publisher.send` does for messages.

        names: the message ids in the outcomes; by default the keys of the rows.  deadline: monotonic seconds.
        Cancelled: the rows may be stored.
        """
        names = names or [row.key.decode(errors="replace") for row in rows]
        sendings = [Sending(name, row.key, row.value, row.headers) for name, row in zip(names, rows, strict=True)]
        self._queue.add(sendings)
        return await outcomes_of(sendings, deadline)

    async def put(self, rows: Sequence[Row]) -> None:
        """Store rows.  Raises BrokerUnavailable if some of them are perhaps not stored."""
        for start in range(0, len(rows), ROWS_AT_ONCE):
            part = rows[start : start + ROWS_AT_ONCE]
            for outcome in await self.write(part, deadline=time.monotonic() + ANSWER_SECONDS):
                if not isinstance(outcome, Confirmation):
                    raise BrokerUnavailable(self._settings.url, f"writing {self._queue.topic}: {outcome.detail}")

    async def remove(self, keys: Sequence[bytes]) -> None:
        """Remove rows by their keys.  Raises BrokerUnavailable if some of them are perhaps not removed."""
        await self.put([Row(key, None, []) for key in keys])


@asynccontextmanager
async def open_writer(table: Table, settings: KafkaSettings) -> AsyncIterator[TableWriter]:
    """Open a writer for a table, and close it at the end of the block.  Raises BrokerUnavailable, NotPermitted."""
    # Rows without an outcome may still be stored after the end
    async with open_producers(settings) as producers, aclosing(PartitionQueues(producers, timeless=True)) as queues:
        yield TableWriter(queues.to(table.name, 0, table.largest), settings)
