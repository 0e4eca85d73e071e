"""Inspects logs and groups with single requests, because a consumer would fetch far more records than needed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from aiokafka.coordinator.protocol import ConsumerProtocolMemberAssignment
from aiokafka.protocol.fetch import FetchRequest
from aiokafka.protocol.offset import OffsetRequest

from reliamq.spi import MemberStatus
from reliamq_kafka.wire.private import batches_in
from reliamq_kafka.wire.records import Headers

__all__ = ["END", "FIRST", "Page", "Peeked", "ask_for_offsets", "ask_for_records", "members_in", "page_in"]

FIRST, END = -2, -1
"""In a ListOffsets request, these timestamps ask for a log's first offset and the offset after its last record."""
NO_REPLICA, WHOLE_LOG = -1, 0


@dataclass(frozen=True, slots=True)
class Peeked:
    """Holds a record without its value.  timestamp: the Unix time in milliseconds; None if the record has no time."""

    offset: int
    timestamp: int | None
    key: bytes | None
    has_value: bool
    headers: Headers


Page = tuple[Sequence[Peeked], int]
"""Holds some records and the next offset to read.  There may be no records, because compaction leaves empty batches."""


def ask_for_offsets(topic: str, partitions: Sequence[int], which: int) -> OffsetRequest:
    """Return a request for the offsets at which partitions begin or end.  `which` is `FIRST` or `END`."""
    return OffsetRequest(NO_REPLICA, WHOLE_LOG, [(topic, [(number, which) for number in partitions])])


def ask_for_records(topic: str, partition: int, offset: int, most_bytes: int) -> FetchRequest:
    """Return a request for records starting at `offset`.  The broker answers at once, with at least one batch."""
    return FetchRequest(0, 0, most_bytes, WHOLE_LOG, [(topic, [(partition, offset, most_bytes)])])


def page_in(data: bytes, offset: int) -> Page:
    """Return the fetched records at or after `offset`, without transaction markers, and the next offset to read."""
    records, following = list[Peeked](), offset + 1
    for batch in batches_in(data):
        following = max(following, batch.next_offset)
        for one in () if batch.is_control_batch else batch:
            if one.offset >= offset:
                timestamp = one.timestamp if (one.timestamp or 0) > 0 else None
                records.append(Peeked(one.offset, timestamp, one.key, one.value is not None, list(one.headers)))
    return records, following


def members_in(members: Sequence[Sequence[Any]], topic: str) -> Iterator[MemberStatus]:
    """Yield the members in the description of a group, each with its partitions of a topic."""
    for name, _, host, _, assignment in members:
        # The assignment is empty while the group distributes its partitions
        given = dict(ConsumerProtocolMemberAssignment.decode(assignment).assignment) if assignment else {}
        yield MemberStatus(f"{host.lstrip('/')}-{name[-8:]}", tuple(sorted(given.get(topic, ()))))
