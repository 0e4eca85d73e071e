"""What one member knows of one partition: which records it has, which of them are delivered, and which are finished.

The window of `reliamq.parts.window` decides which record is delivered next.  The window here adds the offsets.  At
any moment it can tell the progress to commit, from which the next owner of the partition goes on.  Nothing here awaits,
and the caller passes the time.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from reliamq.parts.attempts import NONE, Attempts
from reliamq.parts.window import Entry, Room, Window
from reliamq.spi import Message
from reliamq_kafka.delays.delayed import attempts_of, may_return
from reliamq_kafka.wire.progress import MAX_MARKS, Progress
from reliamq_kafka.wire.records import Record, usual_message

__all__ = ["Fetched", "PartitionWindow", "Times", "entry_of", "now"]

STRIDE = 1_000
"""How far the committed limit is ahead of what is delivered, so that few deliveries wait for a commit."""
ROOM_RECORDS, ROOM_BYTES = 4_000, 16 * 1024 * 1024
"""If more than this waits to be delivered, nothing more is fetched until half of it has gone (C10)."""
Fetched = Message | Record
"""A window keeps only the message of a record that reliamq wrote in the usual way, and any other record whole."""


@dataclass(frozen=True, slots=True)
class Times:
    """The same moment on two clocks: monotonic seconds for leases and delays, and Unix time for what is committed."""

    monotonic: float
    wall: float

    def written(self, due: float) -> float:
        """Return a monotonic time as Unix time; 0 if it has passed."""
        return 0.0 if due <= self.monotonic else due - self.monotonic + self.wall

    def read(self, due: float) -> float:
        """Return a Unix time as monotonic time; 0 means no time, and stays 0."""
        return due and self.monotonic + max(0.0, due - self.wall)


def now() -> Times:
    return Times(time.monotonic(), time.time())


def entry_of(topic: str, record: Record) -> Entry[Fetched]:
    """Return a record of a topic as `PartitionWindow.fetched` takes it."""
    if (message := usual_message(topic, record)) is not None:
        return Entry(record.offset, message.key, message.size, message)
    return Entry(record.offset, record.key, len(record.value or b"") + len(record.key or b""), record)


class PartitionWindow(Window[Fetched]):
    """The records of one partition that a member has in memory, and the progress that it commits there."""

    retiring = False  # the group wants back all partitions at once, which the membership knows

    def __init__(
        self, group: str, restored: Progress, times: Times, number: int = 0, settled: asyncio.Event | None = None
    ) -> None:
        super().__init__()
        self.number, self.settled = number, settled or asyncio.Event()  # set whenever a delivery ends
        self._group = group
        # position: the offset to fetch next.  limit: only records below it are delivered; a commit raises it
        self.position, self.limit = restored.offset, restored.limit
        passed = times.wall - restored.at  # if negative, a clock is wrong: then no retry waits longer than it did
        attempts = {
            place: replace(one, due=one.due and one.due + min(0.0, passed)) for place, one in restored.attempts.items()
        }
        self._restored, self._restored_at = replace(restored, attempts=attempts), times
        self._unfinished = frozenset(restored.unfinished)
        self._marked: dict[int, Entry[Fetched]] = {}  # the records with attempts, wherever they are
        # What the last take held back.  needs_limit: records that are not below the limit
        # is_crowded: new records, because their attempts might not fit into a commit
        self._full = self.needs_limit = self.is_crowded = False
        self.written = 0  # the version at the last commit; it grows whenever a delivery ends
        self._noted = -1, 0.0  # a version, and when it was written down first

    @property
    def window(self) -> PartitionWindow:
        """The window of this share.  On Kafka, this one object is both the share and its window."""
        return self  # it exists only while the member has the partition

    # --- fetching --------------------------------------------------------------------------------------------------

    def wants_more(self) -> bool:
        """Return whether so few records wait in memory that more should be fetched (C10)."""
        part = 0.5 if self._full else 1.0
        self._full = self._kept > ROOM_RECORDS * part or self._kept_bytes > ROOM_BYTES * part
        return not self._full

    def fetched(self, entries: Iterable[Entry[Fetched]]) -> None:
        """Add fetched records, except those that the window had before and those that are finished."""
        restored = self._restored
        for entry in entries:
            offset, content = entry.position, entry.content
            if offset < self.position:
                continue
            self.position = offset + 1
            if offset < restored.known and offset not in self._unfinished:
                continue
            is_new = offset >= restored.limit and offset not in restored.attempts
            if is_new and (isinstance(content, Message) or not may_return(content)):
                self.add(entry)
            else:
                self._restore(entry)

    def pass_over(self, position: int) -> None:
        """Remember that no more records will come from below the offset `position`."""
        self.position = max(self.position, position)

    def _restore(self, entry: Entry[Fetched]) -> None:
        """Add a record that may have been delivered before, with what is known of the attempts at it."""
        written = self._restored.attempts.get(entry.position)
        known = written or (
            NONE if isinstance(entry.content, Message) else attempts_of(entry.content.headers, self._group)
        )
        entry.failures, entry.crashes, entry.apart = known.failures, known.crashes + known.begun, known.gave_way
        entry.due = self._restored_at.read(known.due)
        waits = entry.due > self._restored_at.monotonic  # then nobody has had it since its retry
        entry.redelivered = entry.position < self._restored.limit and not waits
        if written is not None:  # attempts that the record itself carries need not be committed
            self._marked[entry.position] = entry
        # A record that keeps its key's order waits behind the earlier records of its key
        self.add(entry, waits=entry.apart or (waits and entry.key is None))

    # --- delivering ------------------------------------------------------------------------------------------------

    def take(self, room: Room[Fetched], *, now: float) -> Sequence[Entry[Fetched]]:
        self.needs_limit = self.is_crowded = False
        return super().take(room, now=now)

    def may_go(self, entry: Entry[Fetched]) -> bool:
        """Return whether a record may be delivered before the next commit."""
        if entry.position >= self.limit:  # after a crash, only the records below the limit count as perhaps delivered
            self.needs_limit = True
            return False
        return True

    def may_be_new(self, entry: Entry[Fetched]) -> bool:
        """Return whether a record may be delivered for the first time: as a rule, if its attempts fit into a commit."""
        fits = len(self._marked) + len(self._handed) < MAX_MARKS or entry.position in self._marked
        # If no other record is delivered or waits to be delivered again, it may in any case: the commit is then full of
        # attempts at later records, which are delivered only after this one
        self.is_crowded = not fits and bool(self._handed or self._holds or self._alone)
        return not self.is_crowded

    def note(self, entry: Entry[Fetched]) -> None:
        """Remember to commit what is known of the attempts at a record, if there were any."""
        if entry.failures or entry.crashes or entry.begun or entry.apart or entry.due:
            self._marked[entry.position] = entry
        else:
            self._marked.pop(entry.position, None)

    def forget(self, entry: Entry[Fetched]) -> None:
        """Leave the attempts at a finished record out of the next commits."""
        self._marked.pop(entry.position, None)

    # --- what is committed -----------------------------------------------------------------------------------------

    def progress(self, times: Times, *, closing: bool = False) -> Progress:
        """Return the progress to commit.  closing: no handler is running any more."""
        known, unfinished = self._accounted()
        offset = unfinished[0] if unfinished else known
        attempts = self._attempts(times, closing)
        return Progress(  # at the end, records that are still delivered count as never delivered
            offset=offset,
            known=known,
            limit=self._suspicious(offset) if closing else self._next_limit(known),
            unfinished=unfinished,
            attempts=attempts,
            at=self._at(times) if any(one.due for one in attempts.values()) else 0.0,
        )

    def _at(self, times: Times) -> float:
        """Return the Unix time at which the present times of retries were first committed."""
        # By it the next owner notices that its clock is behind.  A newer time alone would cause another commit
        if self._noted[0] != self.version:
            self._noted = self.version, times.wall
        return self._noted[1]

    def _accounted(self) -> tuple[int, list[int]]:
        """Return an offset and the unfinished records below it.  From this offset on, no record is finished."""
        unfinished = [*self._handed, *(entry.position for entry in self.back())]
        known = self._ready[0].position if self._ready else self.position
        if known < self._restored.known:  # some of the records that come next are finished
            known = self._restored.known
            unfinished += (entry.position for entry in self._ready if entry.position < known)
            unfinished += (offset for offset in self._restored.unfinished if offset >= self.position)
        return known, sorted(offset for offset in unfinished if offset < known)

    def _next_limit(self, known: int) -> int:
        alone = max((entry.position for _, _, entry in self._alone), default=0) if self.needs_limit else 0
        return max(self.limit, known + STRIDE, alone + 1)

    def _suspicious(self, offset: int) -> int:
        """Return the offset after the last record that a dead process may have delivered, but at least `offset`."""
        left = self._restored.limit if self.position < self._restored.limit else offset
        return max([offset, left, *(entry.position + 1 for entry in self.entries() if entry.redelivered)])

    def _attempts(self, times: Times, closing: bool) -> dict[int, Attempts]:
        attempts = {place: one for place, one in self._restored.attempts.items() if place >= self.position}
        for place, entry in self._marked.items():
            begun = entry.begun and not closing
            attempts[place] = Attempts(entry.failures, entry.crashes, begun, entry.apart, times.written(entry.due))
        return attempts
