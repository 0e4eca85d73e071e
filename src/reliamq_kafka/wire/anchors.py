"""Anchors identify record batches, so that a consumer can check that a log still contains what it has read.

An offset alone cannot do that: a log that loses its last records assigns their offsets to new ones.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from struct import Struct

__all__ = ["Anchor", "first_anchor", "last_anchor"]

# See "Record Batch" in Kafka's documentation of the message format.
FRAME = Struct(">qi")
HEADER = Struct(">qiibIhiqq")
BATCH_FORMAT = 2
LOG_APPEND_TIME = 0b1000


@dataclass(frozen=True, slots=True)
class Anchor:
    """The identity of one record batch.

    Attributes:
        offset: The last offset of the batch.
        leader_epoch: The partition's leader epoch when the batch was appended.
        timestamp: The highest timestamp in the batch, in Unix milliseconds.
        checksum: The CRC of the batch. It changes if compaction removes records from the batch.
        has_broker_time: Whether the broker set the timestamp. This is not stored in offset commits.
    """

    offset: int
    leader_epoch: int
    timestamp: int
    checksum: int
    has_broker_time: bool = field(default=False, compare=False)


def first_anchor(data: bytes) -> Anchor | None:
    """Return the anchor of the first complete batch in fetched data, if there is one."""
    return _anchor_at(data, next(_batch_positions(data), None))


def last_anchor(data: bytes) -> Anchor | None:
    """Return the anchor of the last complete batch in fetched data, if there is one."""
    return _anchor_at(data, max(_batch_positions(data), default=None))


def _batch_positions(data: bytes) -> Iterator[int]:
    position = 0
    size = len(data)

    while position + HEADER.size <= size:
        _, length = FRAME.unpack_from(data, position)
        following = position + FRAME.size + length
        if length <= 0 or following > size:
            return

        yield position
        position = following


def _anchor_at(data: bytes, position: int | None) -> Anchor | None:
    if position is None:
        return None

    base_offset, _, epoch, batch_format, checksum, flags, last_delta, _, timestamp = HEADER.unpack_from(data, position)
    if batch_format != BATCH_FORMAT:  # written before Kafka 0.11
        return None

    return Anchor(base_offset + last_delta, epoch, timestamp, checksum, bool(flags & LOG_APPEND_TIME))
