"""Uses a compacted topic as a small durable table, in which the last record with a key is that key's row.

A stored row is on every in-sync replica, and every later read returns it. A read scans the whole log, so a table must
be small, like the group table, or rarely read, like the dead-letter table.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass

from reliamq.spi import BrokerUnavailable, Confirmation, Outcome
from reliamq_kafka.catalog.internal_topics import COMPACT_POLICY, create_internal_topic
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import METADATA_DELAY_SECONDS, Admin, Log
from reliamq_kafka.wire.consumers import TIMEOUT_SECONDS, bounded
from reliamq_kafka.wire.partition_queue import AddressedRecord, PendingRecord, RecordWriter
from reliamq_kafka.wire.records import Headers

__all__ = ["Row", "Table", "TableWriter", "open_writer"]

PAGE_BYTES = 1024 * 1024
WRITE_PAGE_ROWS = 5000
SCAN_OFFSETS = 1000
MAX_SCAN_OFFSETS = 32_000
"""How many offsets a backward scan reads at a time: normally, and at most where compaction has left few records."""


@dataclass(frozen=True, slots=True)
class Row:
    """A row. `value` is None for a tombstone or a row read without values, and `offset` is -1 until it is stored."""

    key: bytes
    value: bytes | None
    headers: Headers
    offset: int = -1


class Table:
    """Creates and reads a table in one topic. `max_row_bytes` limits the size of a row with its key and headers."""

    def __init__(self, admin: Admin, settings: KafkaSettings, name: str, max_row_bytes: int) -> None:
        self._admin = admin
        self._settings = settings
        self.name = name
        self.max_row_bytes = max_row_bytes

    async def create(self, *, allow_fewer_replicas: bool = True) -> bool:
        """Create the table's topic if it is missing, and return whether it exists now.

        Args:
            allow_fewer_replicas: Whether to create it even if there are too few brokers for all its replicas.

        Raises:
            BrokerUnavailable: The cluster did not respond.
            NotPermitted: The user lacks a required ACL.
        """
        async with bounded(self._settings, f"creating {self.name}", 2 * TIMEOUT_SECONDS):
            configs = {"cleanup.policy": COMPACT_POLICY, "max.message.bytes": str(self.max_row_bytes)}
            created = await create_internal_topic(
                self._admin, self._settings, self.name, 1, configs, allow_fewer_replicas=allow_fewer_replicas
            )
        return bool(created)

    async def rows(
        self, include: Callable[[bytes], bool] = lambda key: True, *, timeout: float = METADATA_DELAY_SECONDS
    ) -> Sequence[Row]:
        """Return the rows, oldest first.

        Args:
            include: Returns whether to include the row with this key.
            timeout: How many seconds to wait for a missing table, which may just have been created.

        Raises:
            BrokerUnavailable: The table could not be read.
        """
        rows: dict[bytes, Row] = {}

        def on_row(row: Row) -> None:
            rows.pop(row.key, None)  # an updated row moves to the end
            if row.value is not None and include(row.key):
                rows[row.key] = row

        await self.read(on_row, timeout=timeout)
        return list(rows.values())

    async def read(self, on_row: Callable[[Row], None], *, timeout: float = METADATA_DELAY_SECONDS) -> None:
        """Call `on_row` with each record up to the current end of the log, including replaced rows and tombstones.

        Raises:
            BrokerUnavailable: The cluster did not respond, or reading stalled.
        """
        if (log := await self._find_log(timeout)) is not None:
            await self._read_between(log, log.first, log.end, on_row)

    async def newest_first(self) -> AsyncGenerator[Sequence[Row]]:
        """Yield the rows in pages, newest first, keeping only one page and the keys in memory. Raises as `read`."""
        # Going backward, the first record seen for a key decides, so rows can be yielded before the whole log is read.
        seen = set[bytes]()
        length = SCAN_OFFSETS
        if (log := await self._find_log(METADATA_DELAY_SECONDS)) is None:
            return

        end = log.end
        while end > log.first:
            start = max(log.first, end - length)
            records = list[Row]()
            await self._read_between(log, start, end, records.append)
            last = {row.key: row for row in records if row.key not in seen}
            seen.update(last)
            yield [row for row in reversed(records) if last.get(row.key) is row and row.value is not None]

            end = start
            is_sparse = 2 * len(records) < SCAN_OFFSETS
            length = min(2 * length, MAX_SCAN_OFFSETS) if is_sparse else SCAN_OFFSETS

    async def _find_log(self, timeout: float) -> Log | None:
        """Return the table's log, or None if the table was never created."""
        async with bounded(self._settings, f"reading {self.name}"):
            if logs := await self._admin.logs(self.name, [0]):
                return logs[0]
            if await self._admin.partitions(self.name, timeout=timeout) is None:
                return None
            return await self._admin.only_log(self.name)

    async def _read_between(self, log: Log, position: int, end: int, on_row: Callable[[Row], None]) -> None:
        """Call `on_row` with each record from the offset `position` up to, but excluding, `end`."""
        while position < end:  # the end is always reached: Kafka keeps the last record of a compacted topic
            async with bounded(self._settings, f"reading {self.name}"):
                records, position = await self._admin.read_page(log, position, PAGE_BYTES)

            for record in records:
                if record.offset < end and record.key is not None:
                    on_row(Row(record.key, record.value, record.headers, record.offset))


class TableWriter:
    """Stores and removes rows of a `Table`, in call order."""

    def __init__(self, table: Table, writer: RecordWriter, settings: KafkaSettings) -> None:
        self._table = table
        self._writer = writer
        self._settings = settings

    async def write(self, rows: Sequence[Row], *, names: Sequence[str] = (), deadline: float) -> Sequence[Outcome]:
        """Store rows, and return an outcome for each, as `reliamq.spi.Publisher.send` does for messages.

        If the call is cancelled, the rows may still be stored.

        Args:
            rows: The rows.
            names: The message ids for the outcomes. The default is the keys of the rows.
            deadline: When to stop waiting, in seconds on the monotonic clock.

        Raises:
            BrokerUnavailable: No row could be sent.
            NotPermitted: The user may not produce.
        """
        names = names or [row.key.decode(errors="replace") for row in rows]
        records = [PendingRecord(name, row.key, row.value, row.headers) for name, row in zip(names, rows, strict=True)]
        addressed = [AddressedRecord(self._table.name, 0, record, self._table.max_row_bytes) for record in records]
        return await self._writer.send(addressed, deadline=deadline)

    async def put(self, rows: Sequence[Row]) -> None:
        """Store rows. Raises `BrokerUnavailable` unless all of them are confirmed."""
        for start in range(0, len(rows), WRITE_PAGE_ROWS):
            page = rows[start : start + WRITE_PAGE_ROWS]
            for outcome in await self.write(page, deadline=time.monotonic() + TIMEOUT_SECONDS):
                if not isinstance(outcome, Confirmation):
                    raise BrokerUnavailable(self._settings.url, f"writing {self._table.name}: {outcome.detail}")

    async def remove(self, keys: Sequence[bytes]) -> None:
        """Write tombstones for these keys. Raises `BrokerUnavailable` unless all of them are confirmed."""
        await self.put([Row(key, None, []) for key in keys])


@asynccontextmanager
async def open_writer(table: Table, settings: KafkaSettings) -> AsyncIterator[TableWriter]:
    """Open a table writer for the duration of the block. It connects at its first write."""
    # Rows without an outcome may still be stored after the block ends.
    async with aclosing(RecordWriter(settings, omit_timestamps=True)) as writer:
        yield TableWriter(table, writer, settings)
