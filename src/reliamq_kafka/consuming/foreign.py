"""Fetches the records of another program's topic, and finds out what their messages are (C13).

A record is read as soon as it is fetched, because the window needs the key of its message, which may be in the body.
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
from reliamq_kafka.wire.private import note_resets
from reliamq_kafka.wire.records import Record, headers_of, message_of, readable, time_of

__all__ = ["ForeignMembership", "ForeignRecord"]

ANY_BYTES = "application/octet-stream"


@dataclass(slots=True)
class ForeignRecord:
    """A record of another program with its message.  `key` and `value` are those of the message."""

    offset: int
    timestamp: int
    key: bytes | None
    value: bytes
    headers: Sequence[tuple[str, bytes]]
    message: Message

    @classmethod
    def read(cls, part: TopicPartition, record: Record, foreign: Foreign) -> ForeignRecord:
        """Read a record that was fetched from a partition.  foreign: how its topic is read."""
        message = foreign.read(_as_stored(part, record, plain=foreign.plain))
        return cls(record.offset, record.timestamp, message.key, message.body, record.headers, message)

    def as_own(self) -> ForeignRecord:
        """Return the record as reliamq would write it, so that its message keeps id and type in another place."""
        return replace(self, headers=headers_of(self.message))


def _as_stored(part: TopicPartition, record: Record, *, plain: bool) -> Message:
    """Return the binary CloudEvent in a record, or else a message without a type.  plain: look for no event."""
    if not plain:
        with suppress(KeyError, ValueError):  # it may be a structured event; if not, its dead letter says what it lacks
            return message_of(part.topic, record.key, record.value, record.headers)
    return Message(
        part.topic,
        record.value or b"",
        id=_id_of(part.partition, record),
        type="",
        source="kafka",
        time=time_of(record.timestamp or 0),
        key=record.key,
        content_type=ANY_BYTES,
        headers=readable(record.headers),
    )


def _id_of(partition: int, record: Record) -> str:
    """Return the id that names the place of a record.  Processed ids store it, so its form must never change."""
    # Offsets repeat in a topic that was made anew, and a producer may give all its records the same time
    checksum = crc32(record.value or b"", crc32(record.key or b""))
    return f"{partition}/{record.offset}/{record.timestamp}/{checksum:08x}"


class ForeignMembership(Membership):
    """A member on a topic of another program, whose windows have records that are read already."""

    def __init__(self, admin: Admin, settings: KafkaSettings, topic: str, group: str, foreign: Foreign) -> None:
        super().__init__(admin, settings, topic, group)
        self._foreign = foreign

    async def _fetch_until_idle(self, consumer: AIOKafkaConsumer) -> None:
        note_resets(consumer, self._note_reset)
        await super()._fetch_until_idle(consumer)

    def _read(self, part: TopicPartition, record: Record) -> Entry[Fetched]:
        read = ForeignRecord.read(part, record, self._foreign)
        return Entry(read.offset, read.key, len(read.value) + len(read.key or b""), read)

    def _note_reset(self, number: int, start: int) -> None:
        """Log what the topic's retention has removed ahead of this member.  start: where the log begins now."""
        window = self.windows.get(number)
        if window is not None and not self.recalled and window.position < start:
            self._log_removed(number, window.position, start)
