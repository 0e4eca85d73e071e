"""A consumer's state for one partition: which records are fetched, delivered and finished.

`reliamq.parts.window.Window` decides which record to deliver next. This subclass adds offsets, and can compute at any
moment the progress to commit, from which the partition's next owner resumes. It does no I/O, and the caller passes in
the time.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from reliamq.parts.attempts import NONE, Attempts
from reliamq.parts.window import Entry, Room, Window
from reliamq.spi import Message
from reliamq_kafka.delays.state import attempts_of, may_have_returned
from reliamq_kafka.wire.progress import MAX_TRACKED_RECORDS, PartitionProgress
from reliamq_kafka.wire.records import Record, decode_standard_record

__all__ = ["RECORD_OVERHEAD_BYTES", "ClockReading", "Fetched", "PartitionWindow", "entry_of", "now"]

LIMIT_LEAD = 1_000
"""How far the committed delivery limit runs ahead of the deliveries, so that few of them wait for a commit."""
MAX_BUFFERED_RECORDS = 4_000
MAX_BUFFERED_BYTES = 16 * 1024 * 1024
"""With more undelivered records or bytes than this, the partition is paused until half of them are delivered (C10)."""
RECORD_OVERHEAD_BYTES = 500
"""Roughly the memory of a buffered record, apart from its content."""
Fetched = Message | Record
"""A window keeps just the message if the record has reliamq's standard headers, and otherwise the whole record."""


@dataclass(frozen=True, slots=True)
class ClockReading:
    """One moment on two clocks: monotonic seconds for leases and delays, and Unix time for commits."""

    monotonic: float
    wall: float

    def to_wall(self, due: float) -> float:
        """Convert a monotonic time to Unix time, or to 0 if it has passed."""
        return 0.0 if due <= self.monotonic else due - self.monotonic + self.wall

    def to_monotonic(self, due: float) -> float:
        """Convert a Unix time to monotonic time. 0 means unset, and stays 0."""
        return due and self.monotonic + max(0.0, due - self.wall)


def now() -> ClockReading:
    return ClockReading(time.monotonic(), time.time())


def entry_of(topic: str, record: Record) -> Entry[Fetched]:
    """Convert a record to an entry for `PartitionWindow.fetched`."""
    if (message := decode_standard_record(topic, record)) is not None:
        return Entry(record.offset, message.key, message.size, message)
    return Entry(record.offset, record.key, len(record.value or b"") + len(record.key or b""), record)


class PartitionWindow(Window[Fetched]):
    """The buffered records of one partition, and the progress to commit for it.

    Attributes:
        number: The number of the partition.
        retiring: Whether the partition has drained, and its last commit has been requested.
        settled: Set whenever a delivery ends.
        position: The next offset to fetch.
        limit: The delivery limit. Only records below it are delivered, and a commit raises it.
        needs_limit: Whether the last `take` held back records at or above the limit.
        is_crowded: Whether the last `take` held back new records because their attempts might not fit into a commit.
        written: The window's `version` at the last commit. The version grows whenever a delivery ends.
    """

    def __init__(
        self,
        group: str,
        restored: PartitionProgress,
        times: ClockReading,
        number: int = 0,
        settled: asyncio.Event | None = None,
    ) -> None:
        super().__init__()
        self.number = number
        self.retiring = False
        self.settled = settled or asyncio.Event()
        self._group = group
        self.position = restored.offset
        self.limit = restored.limit

        # A negative value means that a clock is wrong. Then no retry waits longer than it had left to wait.
        elapsed = times.wall - restored.at
        attempts = {
            offset: replace(state, due=state.due and state.due + min(0.0, elapsed))
            for offset, state in restored.attempts.items()
        }
        self._restored = replace(restored, attempts=attempts)
        self._restored_at = times
        self._unfinished = frozenset(restored.unfinished)

        self._tracked: dict[int, Entry[Fetched]] = {}  # all records that have attempts to commit
        self._full = False
        self.needs_limit = False
        self.is_crowded = False
        self.written = 0
        self._stamped = -1, 0.0  # a version, and the Unix time at which it was first committed

    @property
    def window(self) -> PartitionWindow:
        """The window of this partition. On Kafka, one object is both the partition and its window."""
        return self  # it exists only while the partition is assigned

    # --- fetching --------------------------------------------------------------------------------------------------

    @property
    def buffered_bytes(self) -> int:
        """The estimated memory of the records that are not being delivered."""
        return self._kept_bytes + self._kept * RECORD_OVERHEAD_BYTES

    def wants_more(self) -> bool:
        """Return whether the buffer has room, so that the partition should be fetched (C10)."""
        fraction = 0.5 if self._full else 1.0
        self._full = self._kept > MAX_BUFFERED_RECORDS * fraction or self._kept_bytes > MAX_BUFFERED_BYTES * fraction
        return not self._full

    def fetched(self, entries: Iterable[Entry[Fetched]]) -> None:
        """Add fetched records, except those that the window has already seen and those that are finished."""
        restored = self._restored
        for entry in entries:
            offset = entry.position
            content = entry.content
            if offset < self.position:
                continue
            self.position = offset + 1
            if offset < restored.known and offset not in self._unfinished:
                continue
            is_new = offset >= restored.limit and offset not in restored.attempts
            if is_new and (isinstance(content, Message) or not may_have_returned(content)):
                self.add(entry)
            else:
                self._restore(entry)

    def skip_to(self, position: int) -> None:
        """Record that no more records will arrive from below the offset `position`."""
        self.position = max(self.position, position)

    def _restore(self, entry: Entry[Fetched]) -> None:
        """Add a record that may have been delivered before, with its known attempts."""
        committed = self._restored.attempts.get(entry.position)
        attempts = committed or (
            NONE if isinstance(entry.content, Message) else attempts_of(entry.content.headers, self._group)
        )
        entry.failures = attempts.failures
        entry.crashes = attempts.crashes + attempts.begun
        entry.apart = attempts.gave_way
        entry.due = self._restored_at.to_monotonic(attempts.due)
        is_waiting = entry.due > self._restored_at.monotonic  # if so, it was not delivered since its retry was set
        entry.redelivered = entry.position < self._restored.limit and not is_waiting
        if committed is not None:  # attempts in the record's own headers need not be committed
            self._tracked[entry.position] = entry

        # A blocking retry waits behind the earlier records with the same key.
        self.add(entry, waits=entry.apart or (is_waiting and entry.key is None))

    # --- delivering ------------------------------------------------------------------------------------------------

    def take(self, room: Room[Fetched], *, now: float) -> Sequence[Entry[Fetched]]:
        self.needs_limit = False
        self.is_crowded = False
        return super().take(room, now=now)

    def may_go(self, entry: Entry[Fetched]) -> bool:
        """Return whether a record may be delivered before the next commit."""
        if entry.position >= self.limit:  # after a crash, only records below the limit count as possibly delivered
            self.needs_limit = True
            return False
        return True

    def may_be_new(self, entry: Entry[Fetched]) -> bool:
        """Return whether a record may be delivered for the first time: normally, if its attempts fit into a commit."""
        fits = len(self._tracked) + len(self._handed) < MAX_TRACKED_RECORDS or entry.position in self._tracked
        # If no other record is in flight or awaiting redelivery, deliver it regardless. The commit is then full of the
        # attempts of later records, which can only be delivered after this one.
        self.is_crowded = not fits and bool(self._handed or self._holds or self._alone)
        return not self.is_crowded

    def note(self, entry: Entry[Fetched]) -> None:
        """Include a record's attempts, if it has any, in the next commits."""
        if entry.failures or entry.crashes or entry.begun or entry.apart or entry.due:
            self._tracked[entry.position] = entry
        else:
            self._tracked.pop(entry.position, None)

    def forget(self, entry: Entry[Fetched]) -> None:
        """Leave a finished record's attempts out of the next commits."""
        self._tracked.pop(entry.position, None)

    # --- committing ------------------------------------------------------------------------------------------------

    def progress(self, times: ClockReading, *, closing: bool = False) -> PartitionProgress:
        """Return the progress to commit.

        Args:
            times: The current time.
            closing: No handler is running anymore, so unsettled deliveries count as never delivered.
        """
        known, unfinished = self._unfinished_range()
        offset = unfinished[0] if unfinished else known
        attempts = self._attempts(times, closing)
        return PartitionProgress(
            offset=offset,
            known=known,
            limit=self._redelivery_limit(offset) if closing else self._next_limit(known),
            unfinished=unfinished,
            attempts=attempts,
            at=self._written_at(times) if any(state.due for state in attempts.values()) else 0.0,
        )

    def _written_at(self, times: ClockReading) -> float:
        """Return the Unix time at which the current due times were first committed."""
        # The next owner uses it to notice that its clock is behind. Using the current time would cause extra commits.
        if self._stamped[0] != self.version:
            self._stamped = self.version, times.wall
        return self._stamped[1]

    def _unfinished_range(self) -> tuple[int, list[int]]:
        """Return the offset from which on no record is finished, and the unfinished records below it."""
        unfinished = [*self._handed, *(entry.position for entry in self.back())]
        known = self._ready[0].position if self._ready else self.position
        if known < self._restored.known:  # a previous owner finished some of the upcoming records
            known = self._restored.known
            unfinished += (entry.position for entry in self._ready if entry.position < known)
            unfinished += (offset for offset in self._restored.unfinished if offset >= self.position)
        return known, sorted(offset for offset in unfinished if offset < known)

    def _next_limit(self, known: int) -> int:
        last_deferred = max((entry.position for _, _, entry in self._alone), default=0) if self.needs_limit else 0
        return max(self.limit, known + LIMIT_LEAD, last_deferred + 1)

    def _redelivery_limit(self, offset: int) -> int:
        """Return the offset after the last record that a crashed owner may have delivered, but at least `offset`."""
        unfetched = self._restored.limit if self.position < self._restored.limit else offset
        return max([offset, unfetched, *(entry.position + 1 for entry in self.entries() if entry.redelivered)])

    def _attempts(self, times: ClockReading, closing: bool) -> dict[int, Attempts]:
        attempts = {offset: state for offset, state in self._restored.attempts.items() if offset >= self.position}
        for offset, entry in self._tracked.items():
            begun = entry.begun and not closing
            attempts[offset] = Attempts(entry.failures, entry.crashes, begun, entry.apart, times.to_wall(entry.due))
        return attempts
