"""Fetches and decodes the records of an external topic (C13).

A record is decoded as soon as it is fetched, because the window needs the message key, which may be in the body.
If that needs a schema which is not available yet, the record and the later ones of its partition are held until it is.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import cast
from zlib import crc32

from aiokafka import AIOKafkaConsumer, TopicPartition

from reliamq.parts.window import Entry
from reliamq.runtime.tasks import gather_results, run_shielded
from reliamq.spi import Foreign, Message
from reliamq_kafka.consuming.assignor import Workload
from reliamq_kafka.consuming.membership import Membership
from reliamq_kafka.consuming.read_ahead import ReadAhead
from reliamq_kafka.consuming.window import Fetched, PartitionWindow
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin
from reliamq_kafka.wire.private.fetching import observe_offset_resets
from reliamq_kafka.wire.records import Record, headers_of, message_of, readable, time_of

__all__ = ["ExternalMembership", "ExternalRecord"]

OCTET_STREAM = "application/octet-stream"


@dataclass(slots=True)
class ExternalRecord:
    """A record of an external topic, with its message. `key` and `value` are those of the message."""

    offset: int
    timestamp: int
    key: bytes | None
    value: bytes
    headers: Sequence[tuple[str, bytes]]
    message: Message

    @classmethod
    def entry_of(cls, record: Record | ExternalRecord, message: Message) -> Entry[Fetched]:
        """Return the window entry for a record and its message."""
        content = cls(record.offset, record.timestamp, message.key, message.body, record.headers, message)
        return Entry(record.offset, message.key, len(message.body) + len(message.key or b""), content)

    def as_own(self) -> ExternalRecord:
        """Return the record in reliamq's own format, so that its message keeps its id and type in another topic."""
        return replace(self, headers=headers_of(self.message))


def _as_stored(part: TopicPartition, record: Record, *, plain: bool) -> Message:
    """Return the binary CloudEvent in a record. If it has none, or if `plain` is set, return an untyped message."""
    if not plain:
        # It may be a structured event instead. If not, its dead letter says what is missing.
        with suppress(KeyError, ValueError):
            return message_of(part.topic, record.key, record.value, record.headers)
    return Message(
        part.topic,
        record.value or b"",
        id=_id_of(part.partition, record),
        type="",
        source="kafka",
        time=time_of(record.timestamp or 0),
        key=record.key,
        content_type=OCTET_STREAM,
        headers=readable(record.headers),
    )


async def _prepare_all(prepare: Callable[[Message], Awaitable[None]], records: Sequence[ExternalRecord]) -> None:
    for record in records:
        await prepare(record.message)


def _id_of(partition: int, record: Record) -> str:
    """Derive a message id from a record's position. The inbox stores it, so its format must never change."""
    # Offsets repeat in a recreated topic, and a producer may give all its records the same timestamp.
    checksum = crc32(record.value or b"", crc32(record.key or b""))
    return f"{partition}/{record.offset}/{record.timestamp}/{checksum:08x}"


@dataclass(frozen=True, slots=True)
class _Held:
    """The fetched records of a partition that wait for `Foreign.prepare`, which runs in `task`."""

    window: PartitionWindow
    assignment: int
    records: Sequence[ExternalRecord]
    task: asyncio.Task[None]


class ExternalMembership(Membership):
    """A membership on an external topic, whose windows hold records that are already decoded."""

    _is_own_topic = False

    def __init__(
        self,
        admin: Admin,
        settings: KafkaSettings,
        topic: str,
        group: str,
        external: Foreign,
        workload: Workload | None = None,
    ) -> None:
        super().__init__(admin, settings, topic, group, workload)
        self._external = external
        self._held: dict[int, _Held] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def _fetch_until_idle(self, consumer: AIOKafkaConsumer, read_ahead: ReadAhead) -> None:
        observe_offset_resets(consumer, self._on_reset)
        try:
            await super()._fetch_until_idle(consumer, read_ahead)
        finally:
            self._held.clear()
            if self._tasks:
                await run_shielded(self._cancel_tasks())

    async def _cancel_tasks(self) -> None:
        for task in self._tasks:
            task.cancel()
        await gather_results(self._tasks)

    def _read(self, part: TopicPartition, record: Record) -> Entry[Fetched]:
        stored = _as_stored(part, record, plain=self._external.plain)
        is_deferred = self._external.prepare is not None  # `_add_fetched` then decodes it
        return ExternalRecord.entry_of(record, stored if is_deferred else self._external.read(stored))

    def _add_fetched(self, number: int, entries: Sequence[Entry[Fetched]]) -> None:
        prepare = self._external.prepare
        if prepare is None or number not in self.windows or self.rebalancing:
            super()._add_fetched(number, entries)
            return

        records = [cast(ExternalRecord, entry.content) for entry in entries]
        if (earlier := self._held.pop(number, None)) is not None:  # the partition could not be paused
            earlier.task.cancel()
            records = [*earlier.records, *records]

        is_prepared = self._external.is_prepared
        ready = next((index for index, record in enumerate(records) if not is_prepared(record.message)), len(records))
        self._decode_and_add(number, records[:ready])

        if waiting := records[ready:]:
            task = asyncio.create_task(_prepare_all(prepare, waiting))
            task.add_done_callback(self._tasks.discard)
            self._tasks.add(task)
            self._held[number] = _Held(self.windows[number], self.assignments, waiting, task)

    def _decode_and_add(self, number: int, records: Sequence[ExternalRecord]) -> None:
        entries = [ExternalRecord.entry_of(record, self._external.read(record.message)) for record in records]
        super()._add_fetched(number, entries)

    def _poll_held(self) -> Collection[int]:
        for number, held in list(self._held.items()):
            if self.windows.get(number) is not held.window or held.assignment != self.assignments:
                del self._held[number]  # the consumer seeks to the window's position, and fetches the records again
                held.task.cancel()
            elif held.task.done() and not self.rebalancing:
                del self._held[number]
                held.task.result()
                self._decode_and_add(number, held.records)
        return self._held.keys()

    def _on_reset(self, number: int, start: int) -> None:
        """Log the records that retention deleted before this consumer read them. `start` is the log start offset."""
        window = self.windows.get(number)
        if window is not None and not self.rebalancing and window.position < start:
            self._starts.log_removed(number, window.position, start)
