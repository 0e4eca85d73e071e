"""Keeps the first read of a frequently written, compacted topic short, however rarely the cluster compacts it.

A hosted cluster may let hundreds of megabytes accumulate, and allow no config that changes this. Writers therefore
append an index from time to time: the offsets of the records that are still needed. A new reader fetches only those and
the records after them, so it sees what compaction would have left. Older versions ignore the index.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress

from pydantic import BaseModel, ValidationError

from reliamq_kafka.wire.admin import Admin, Log
from reliamq_kafka.wire.anchors import Anchor, first_anchor
from reliamq_kafka.wire.inspection import RecordSummary, parse_page

__all__ = ["INDEX_KEY", "LogView", "fetch_batches", "resuming"]

INDEX_KEY = b"index"
INDEX_INTERVAL_BYTES = 256 * 1024
RECORD_OVERHEAD_BYTES = 64
MAX_INDEXED_RECORDS = 10_000
"""A larger index might not fit into one batch with the largest record."""
SEARCH_DISTANCES = (64, 256, 1024, 4096, 16_384)
"""A reader looks for an index in one page at each of these distances from the end, in offsets."""
SEARCH_PAGE_BYTES = 1024 * 1024
INDEXED_PAGE_BYTES = 32 * 1024


class _Index(BaseModel):
    """The offsets of the needed records up to a batch. It is valid only in a log that has this batch.

    Attributes:
        anchor: The offset, the leader epoch, the timestamp and the checksum of the batch.
    """

    anchor: tuple[int, int, int, int]
    offsets: list[int]


class LogView(ABC):
    """The state that a reader has built from a log. A subclass interprets the records.

    Attributes:
        anchor: The batch after which to read on, once `read_indexed` has returned.
        has_caught_up: Whether a read has reached the end since the last `clear`. The reader sets it.
    """

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Forget all records."""
        self.anchor: Anchor | None = None
        self.has_caught_up = False
        self._unread = set[int]()  # the offsets from an index that have not been fetched yet
        self._bytes_since_index = 0

    @abstractmethod
    def _apply(self, record: RecordSummary) -> None:
        """Update the state with a record."""

    @abstractmethod
    def _needed_offsets(self) -> Collection[int]:
        """Return the offsets of the records that are enough to build the same state."""

    @property
    def position(self) -> int:
        """The offset after the anchor."""
        return 0 if self.anchor is None else self.anchor.offset + 1

    def add(self, record: RecordSummary) -> None:
        """Apply the next record of the log. The reader must move the anchor past it before it awaits anything."""
        self._apply(record)
        if record.key == INDEX_KEY:
            self._bytes_since_index = 0
        else:
            self._bytes_since_index += RECORD_OVERHEAD_BYTES + len(record.key or b"") + len(record.value or b"")

    def due_index(self) -> bytes | None:
        """Return the value to append with `INDEX_KEY`, if an index is due. The view must have caught up."""
        anchor = self.anchor
        if anchor is None or self._bytes_since_index < INDEX_INTERVAL_BYTES:
            return None

        offsets = sorted(self._needed_offsets())
        if len(offsets) > MAX_INDEXED_RECORDS:
            return None

        index = _Index(anchor=(anchor.offset, anchor.leader_epoch, anchor.timestamp, anchor.checksum), offsets=offsets)
        return index.model_dump_json().encode()

    async def restart(self, admin: Admin, log: Log) -> None:
        """Forget all records, and move the anchor to that of a recent index, if there is a valid one."""
        self.clear()
        index = await _find_index(admin, log)
        if index is None:
            return

        anchor = Anchor(*index.anchor)
        if (
            log.first <= anchor.offset < log.end
            and first_anchor(await fetch_batches(admin, log, anchor.offset, 1)) == anchor
        ):
            self.anchor = anchor
            self._unread = set(index.offsets)

    async def read_indexed(self, admin: Admin, log: Log) -> None:
        """Apply the remaining records that the index lists. Compaction may have removed some meanwhile."""
        while self._unread:
            start = max(log.first, min(self._unread))
            records, end = parse_page(await fetch_batches(admin, log, start, INDEXED_PAGE_BYTES), start)
            for record in records:
                if record.offset in self._unread:
                    self._apply(record)
            self._unread = {offset for offset in self._unread if offset >= end}


async def _find_index(admin: Admin, log: Log) -> _Index | None:
    for distance in SEARCH_DISTANCES:
        start = log.end - distance
        if start <= log.first:
            break

        records, _ = parse_page(await fetch_batches(admin, log, start, SEARCH_PAGE_BYTES), start)
        for record in reversed(records):
            if record.key == INDEX_KEY and record.offset < log.end:
                with suppress(ValidationError):  # an external record; the whole log gives the same state
                    return _Index.model_validate_json(record.value or b"")
    return None


async def fetch_batches(admin: Admin, log: Log, offset: int, max_bytes: int) -> bytes:
    """Return at least one batch from an offset below the end of a log, or raise `BrokerUnavailable`."""
    data = await admin.read_batches(log, offset, max_bytes)
    if first_anchor(data) is None:
        raise admin.unavailable(f"the leader of topic '{log.topic}' is changing")
    return data


@contextmanager
def resuming[View: LogView](interrupted: list[View], view: View) -> Iterator[View]:
    """Provide one of the `interrupted` views, or else the given one. Add it to them if its first read does not finish.

    A reader is closed after a timeout, so a log that takes longer than one timeout could otherwise never be read.
    """
    with suppress(IndexError):  # readers in other threads may share the list
        view = interrupted.pop()

    try:
        yield view
    finally:
        if view.anchor is not None and not view.has_caught_up:
            interrupted.append(view)
