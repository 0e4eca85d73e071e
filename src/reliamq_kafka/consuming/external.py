"""Fetches and decodes the records of an external topic (C13).

A record is decoded as soon as it is fetched, because the window needs the message key, which may be in the body.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from zlib import crc32

from aiokafka import AIOKafkaConsumer, TopicPartition

from reliamq.parts.window import Entry
from reliamq.spi import Foreign, Message
from reliamq_kafka.consuming.membership import Membership
from reliamq_kafka.consuming.window import Fetched
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin
from reliamq_kafka.wire.private import observe_offset_resets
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
    def read(cls, part: TopicPartition, record: Record, foreign: Foreign) -> ExternalRecord:
        """Decode a fetched record as its topic's `foreign` settings specify."""
        message = foreign.read(_as_stored(part, record, plain=foreign.plain))
        return cls(record.offset, record.timestamp, message.key, message.body, record.headers, message)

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


def _id_of(partition: int, record: Record) -> str:
    """Derive a message id from a record's position. The inbox stores it, so its format must never change."""
    # Offsets repeat in a recreated topic, and a producer may give all its records the same timestamp.
    checksum = crc32(record.value or b"", crc32(record.key or b""))
    return f"{partition}/{record.offset}/{record.timestamp}/{checksum:08x}"


class ExternalMembership(Membership):
    """A membership on an external topic, whose windows hold records that are already decoded."""

    def __init__(self, admin: Admin, settings: KafkaSettings, topic: str, group: str, foreign: Foreign) -> None:
        super().__init__(admin, settings, topic, group)
        self._foreign = foreign

    async def _fetch_until_idle(self, consumer: AIOKafkaConsumer) -> None:
        observe_offset_resets(consumer, self._on_reset)
        await super()._fetch_until_idle(consumer)

    def _read(self, part: TopicPartition, record: Record) -> Entry[Fetched]:
        decoded = ExternalRecord.read(part, record, self._foreign)
        return Entry(decoded.offset, decoded.key, len(decoded.value) + len(decoded.key or b""), decoded)

    def _on_reset(self, number: int, start: int) -> None:
        """Log the records that retention deleted before this consumer read them. `start` is the log start offset."""
        window = self.windows.get(number)
        if window is not None and not self.rebalancing and window.position < start:
            self._log_removed(number, window.position, start)
