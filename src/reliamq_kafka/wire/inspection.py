"""Inspects logs and groups with single requests, because a consumer would fetch far more records than needed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from aiokafka.coordinator.protocol import ConsumerProtocolMemberAssignment
from aiokafka.protocol.fetch import FetchRequest
from aiokafka.protocol.offset import OffsetRequest

from reliamq.spi import MemberStatus
from reliamq_kafka.wire.private.batches import batches_in
from reliamq_kafka.wire.records import Headers

__all__ = [
    "EARLIEST",
    "LATEST",
    "Page",
    "RecordSummary",
    "fetch_request",
    "offsets_request",
    "parse_members",
    "parse_page",
]

EARLIEST = -2
LATEST = -1
"""In a ListOffsets request, these timestamps ask for a log's first offset and the offset after its last record."""
NO_REPLICA = -1
READ_UNCOMMITTED = 0


@dataclass(frozen=True, slots=True)
class RecordSummary:
    """An undecoded record. `timestamp` is in Unix milliseconds, or None if the record has none."""

    offset: int
    timestamp: int | None
    key: bytes | None
    value: bytes | None
    headers: Headers


Page = tuple[Sequence[RecordSummary], int]
"""Some records and the next offset to read. There may be no records, because compaction leaves empty batches."""


def offsets_request(partitions: Mapping[str, Sequence[int]], which: int) -> OffsetRequest:
    """Build a ListOffsets request. `which` is `EARLIEST`, `LATEST` or a time in Unix milliseconds."""
    topics = [(topic, [(number, which) for number in numbers]) for topic, numbers in partitions.items()]
    return OffsetRequest(NO_REPLICA, READ_UNCOMMITTED, topics)


def fetch_request(topic: str, partition: int, offset: int, max_bytes: int) -> FetchRequest:
    """Build a Fetch request from `offset`. The broker responds immediately, with at least one batch."""
    return FetchRequest(0, 0, max_bytes, READ_UNCOMMITTED, [(topic, [(partition, offset, max_bytes)])])


def parse_page(data: bytes, offset: int) -> Page:
    """Return the fetched records at or after `offset`, without transaction markers, and the next offset to read."""
    records = list[RecordSummary]()
    next_offset = offset + 1
    for batch in batches_in(data):
        next_offset = max(next_offset, batch.next_offset)
        for record in () if batch.is_control_batch else batch:
            if record.offset >= offset:
                timestamp = record.timestamp if (record.timestamp or 0) > 0 else None
                records.append(RecordSummary(record.offset, timestamp, record.key, record.value, list(record.headers)))
    return records, next_offset


def parse_members(members: Sequence[Sequence[Any]], topic: str) -> Iterator[MemberStatus]:
    """Yield the members in a DescribeGroups response, each with its partitions of a topic."""
    for name, _, host, _, assignment in members:
        # The assignment is empty during a rebalance.
        assigned = dict(ConsumerProtocolMemberAssignment.decode(assignment).assignment) if assignment else {}
        yield MemberStatus(f"{host.lstrip('/')}-{name[-8:]}", tuple(sorted(assigned.get(topic, ()))))
