"""Stores the checkpoints that let reliamq detect a rollback of the cluster, such as a restore.

They are records in a compacted topic with one partition: the key names a group, and the value is a number. Kafka has no
conditional write, so a group's checkpoint is the highest value in the log. A process that finds a lower value at the
end appends the highest one again, so that compaction keeps it. A tombstone discards the values before it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass
from typing import NamedTuple

from aiokafka.errors import KafkaError

from reliamq.spi import BrokerUnavailable, Confirmation
from reliamq_kafka.catalog.internal_topics import (
    CHECKPOINTS_TOPIC,
    MAX_CHECKPOINT_BYTES,
    create_checkpoint_topic,
    is_small_cluster,
)
from reliamq_kafka.catalog.log_view import INDEX_KEY, LogView, fetch_batches, resuming
from reliamq_kafka.catalog.permissions import missing_acls, not_permitted
from reliamq_kafka.catalog.tables import Row, Table, TableWriter, open_writer
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin, Log, group_id
from reliamq_kafka.wire.anchors import first_anchor, last_anchor
from reliamq_kafka.wire.consumers import TIMEOUT_SECONDS, bounded
from reliamq_kafka.wire.inspection import RecordSummary
from reliamq_kafka.wire.private.batches import batches_in
from reliamq_kafka.wire.shared_admin import shared_admin

__all__ = ["CheckpointView", "KafkaCheckpoints", "delete_checkpoint", "open_checkpoints"]

PAGE_BYTES = 256 * 1024
BARRIER = Row(b"barrier", b"", [])
"""A record that readers append. Only the current leader can confirm it, so a read up to it is never stale."""


@dataclass(frozen=True, slots=True)
class _Connection:
    admin: Admin
    writer: TableWriter


class _Stored(NamedTuple):
    value: int
    offset: int


class CheckpointView(LogView):
    """The highest and the last value of each key that a reader has seen."""

    def clear(self) -> None:
        super().clear()
        self._highest: dict[bytes, _Stored] = {}
        self._latest: dict[bytes, _Stored] = {}

    def highest(self, key: bytes) -> int:
        return self._highest[key].value if key in self._highest else 0

    def ends_with_highest(self, key: bytes) -> bool:
        return self._latest.get(key) == self._highest.get(key)

    def add_batches(self, data: bytes) -> None:
        """Apply the fetched records after the anchor, and move it."""
        position = self.position
        for batch in batches_in(data):
            for record in batch:
                if record.offset >= position:
                    self.add(record)
        self.anchor = last_anchor(data)

    def _apply(self, record: RecordSummary) -> None:
        if record.key is None:
            return

        if record.value is None:
            self._latest.pop(record.key, None)
            self._highest.pop(record.key, None)
        elif record.value.isdigit():
            stored = _Stored(int(record.value), record.offset)
            self._latest[record.key] = stored
            self._highest[record.key] = max(stored, self._highest.get(record.key, stored))

    def _needed_offsets(self) -> Collection[int]:
        return {stored.offset for stored in (*self._highest.values(), *self._latest.values())}


class KafkaCheckpoints:
    """Reads and writes checkpoints. It connects at the first call, and again after an error."""

    _are_lost_together = True  # they share one partition

    def __init__(self, settings: KafkaSettings, view: CheckpointView) -> None:
        self._settings = settings
        self._lock = asyncio.Lock()
        self._stack = AsyncExitStack()
        self._connection: _Connection | None = None
        self._log: Log | None = None  # where the last read found the leader
        self._view = view

    async def read(self, groups: Sequence[tuple[str, str]]) -> Sequence[int]:
        """Return the highest confirmed value for each topic and group, or 0 if there is none.

        Raises:
            BrokerUnavailable: The cluster did not answer.
            NotPermitted: The user may not create, read or write the topic of checkpoints.
        """
        keys = _keys(groups)
        async with self._connected("reading checkpoints") as connection:
            await self._append_and_read(connection, [BARRIER], keys)
            return [self._view.highest(key) for key in keys]

    async def write(self, groups: Sequence[tuple[str, str]], value: int) -> None:
        """Store a value for each topic and group. A higher stored value stays.

        Raises:
            BrokerUnavailable: The value may be stored or not.
            NotPermitted: The user may not create, read or write the topic of checkpoints.
        """
        keys = _keys(groups)
        async with self._connected("writing checkpoints") as connection:
            await self._append_and_read(connection, [_row(key, value) for key in keys], keys)

    async def aclose(self) -> None:
        """Close the connections."""
        self._connection = None
        self._log = None
        await self._stack.aclose()

    @asynccontextmanager
    async def _connected(self, operation: str) -> AsyncIterator[_Connection]:
        async with self._lock:
            try:
                async with bounded(self._settings, operation, 2 * TIMEOUT_SECONDS):
                    if self._connection is None or not await self._exists(self._connection.admin):
                        await self.aclose()
                        self._connection = await self._connect()
                    yield self._connection
            except Exception:
                await self.aclose()
                raise

    async def _exists(self, admin: Admin) -> bool:
        return bool(await admin.partition_counts([CHECKPOINTS_TOPIC]))

    async def _connect(self) -> _Connection:
        settings = self._settings
        admin = await self._stack.enter_async_context(shared_admin(settings))

        access, _ = await admin.describe_access([CHECKPOINTS_TOPIC])
        if missing := missing_acls(CHECKPOINTS_TOPIC, access[CHECKPOINTS_TOPIC], "Read", "Write"):
            raise not_permitted(settings, missing)

        allow_fewer_replicas = await is_small_cluster(admin, settings)
        if not await create_checkpoint_topic(admin, settings, allow_fewer_replicas=allow_fewer_replicas):
            raise admin.unavailable(f"too few brokers are running to create topic '{CHECKPOINTS_TOPIC}'")

        writing = open_writer(Table(admin, settings, CHECKPOINTS_TOPIC, MAX_CHECKPOINT_BYTES), settings)
        return _Connection(admin, await self._stack.enter_async_context(writing))

    async def _append_and_read(self, connection: _Connection, rows: Sequence[Row], keys: Sequence[bytes]) -> None:
        """Append rows and read the log up to them. Repeat that until each key's last value is its highest."""
        view = self._view
        while rows:
            offset = await self._append(connection.writer, rows)
            if not await self._read_on(connection.admin, offset):
                await self._read_through(connection.admin, offset)

            rows = [_row(key, view.highest(key)) for key in keys if not view.ends_with_highest(key)]
            if index := view.due_index():
                rows.append(Row(INDEX_KEY, index, []))

    async def _append(self, writer: TableWriter, rows: Sequence[Row]) -> int:
        """Return the offset of the last row."""
        deadline = time.monotonic() + self._settings.request_timeout_seconds
        position = None
        for outcome in await writer.write(rows, deadline=deadline):
            if not isinstance(outcome, Confirmation):
                raise BrokerUnavailable(self._settings.url, f"writing {CHECKPOINTS_TOPIC}: {outcome.detail}")
            position = outcome.position

        if position is None:  # Kafka had the batch already, and did not say where
            return await self._append(writer, [BARRIER])
        return int(position.partition("/")[2])

    async def _read_on(self, admin: Admin, offset: int) -> bool:
        """Read up to `offset` in one request. Return False, with nothing changed, if the log must be looked up."""
        anchor = self._view.anchor
        if self._log is None or not self._view.has_caught_up or anchor is None or anchor.offset >= offset:
            return False

        try:
            data = await admin.read_batches(self._log, anchor.offset, PAGE_BYTES)
        except KafkaError, OSError:  # for example, the leader has changed; a lasting error is raised by the lookup
            return False

        last = last_anchor(data)
        if first_anchor(data) != anchor or last is None or last.offset < offset:
            return False

        self._view.add_batches(data)
        return True

    async def _read_through(self, admin: Admin, offset: int) -> None:
        logs = await admin.logs(CHECKPOINTS_TOPIC)
        if not logs or logs[0].end <= offset:
            raise admin.unavailable(f"the leader of topic '{CHECKPOINTS_TOPIC}' is changing")

        view = self._view
        log = logs[0]
        self._log = log
        if not await self._can_resume(admin, log, offset):
            await view.restart(admin, log)

        await view.read_indexed(admin, log)
        while view.position <= offset:
            view.add_batches(await fetch_batches(admin, log, max(log.first, view.position), PAGE_BYTES))
        view.has_caught_up = True

    async def _can_resume(self, admin: Admin, log: Log, appended: int) -> bool:
        """Return whether the log still has the last batch that was read, and so was not rewritten."""
        anchor = self._view.anchor
        if anchor is None or not log.first <= anchor.offset < appended:
            return False
        return first_anchor(await admin.read_batches(log, anchor.offset, 1)) == anchor


def _keys(groups: Sequence[tuple[str, str]]) -> list[bytes]:
    return [group_id(topic, group).encode() for topic, group in groups]


def _row(key: bytes, value: int) -> Row:
    return Row(key, str(value).encode(), [])


async def delete_checkpoint(admin: Admin, settings: KafkaSettings, topic: str, group: str) -> None:
    """Delete a group's checkpoint, if there is one. Raises `BrokerUnavailable`."""
    if await admin.partitions(CHECKPOINTS_TOPIC):
        async with open_writer(Table(admin, settings, CHECKPOINTS_TOPIC, MAX_CHECKPOINT_BYTES), settings) as writer:
            await writer.remove(_keys([(topic, group)]))


@asynccontextmanager
async def open_checkpoints(
    settings: KafkaSettings, interrupted: list[CheckpointView] | None = None
) -> AsyncIterator[KafkaCheckpoints]:
    """Open the checkpoints for the block. Nothing is connected before the first call.

    `interrupted` passes an unfinished read on to the next call; see `resuming`.
    """
    with resuming([] if interrupted is None else interrupted, CheckpointView()) as view:
        async with aclosing(KafkaCheckpoints(settings, view)) as checkpoints:
            yield checkpoints
