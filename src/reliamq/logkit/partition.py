"""The in-memory state of one partition, and the progress from which its next owner resumes. This does no I/O."""

from __future__ import annotations

import asyncio
import json
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import Any
from zlib import crc32

from pydantic_core import from_json, to_json

from reliamq.logkit.codec import RETRY_ATTRIBUTE, message_of, pack, record_of, retry_state_of
from reliamq.logkit.contract import Note, Record
from reliamq.logkit.tombstones import Tombstone
from reliamq.parts.window import Entry, Room, Window
from reliamq.runtime.read_ahead import buffer_account
from reliamq.runtime.stored_json import decode_record
from reliamq.spi import Message, Retry

MAX_UNCOMMITTED = 1_000
"""An owner delivers at most this many messages beyond its stored progress. After a crash, they count as redelivered."""
READ_AHEAD = 250
MAX_BUFFERED_MESSAGES = 5_000
MAX_BUFFERED_BYTES = 8 * 2**20
PERIOD_SECONDS = 20
"""A long retry is stored in a note, under the period of this length in which it is due."""
RETURN_EARLY_SECONDS = 10
"""The retries of a period return to the log this long before the period begins.

`PERIOD_SECONDS + RETURN_EARLY_SECONDS` must not exceed `reliamq.parts.shares.LONG`, so that no note is added to a
period that is being returned.
"""


@dataclass(slots=True)
class CommittedState:
    """The committed state of one group in one partition. The field names are part of the storage format.

    Attributes:
        owner: The current owner, or empty after a clean release.
        top: Every record up to this position is finished, except those in `open`. No later record is finished.
        open: The unfinished positions up to `top`.
        attempts: By position: failures, crashes, begun, non-blocking, due time (Unix seconds), redelivered.
        suspect_to: The records up to this position may have been in flight in a process that crashed.
        suspects: How many records after that position may have been in flight as well.
        period: The retries of all earlier periods are back in the log. 0 if the partition has never had an owner.
        stored_until: No record up to `top` was stored later, in Unix nanoseconds, or 0 if unknown. See `.history`.
        written_at: When the owner wrote this progress, in Unix seconds by the broker's clock, or 0 if unknown.
    """

    owner: str = ""
    top: int = 0
    open: list[int] = field(default_factory=list)
    attempts: dict[str, list[Any]] = field(default_factory=dict)
    suspect_to: int = 0
    suspects: int = 0
    period: int = 0
    stored_until: int = 0
    written_at: float = 0.0

    @classmethod
    def read(cls, note: Note) -> CommittedState:
        return decode_record(cls, from_json(note.content))

    def packed(self) -> bytes:
        return to_json(self)

    def taken_by(self, owner: str, now: float) -> CommittedState:
        """Return the progress that a new owner stores. If the previous owner crashed, mark its messages (C4)."""
        taken = replace(self, owner=owner, period=self.period or int(now // PERIOD_SECONDS), written_at=now)
        if self.owner:
            taken.suspect_to = max(self.suspect_to, self.top)
            taken.suspects = MAX_UNCOMMITTED
            taken.attempts = {
                position: [failures, crashes + begun, False, non_blocking, due, due <= now]
                for position, (failures, crashes, begun, non_blocking, due, *_) in self.attempts.items()
            }
        return taken

    def rewound_to(self, position: int) -> CommittedState:
        """Return the progress without the records after a position, which the broker has lost (S5)."""
        return replace(
            self,
            top=min(self.top, position),
            open=[unfinished for unfinished in self.open if unfinished <= position],
            attempts={key: attempts for key, attempts in self.attempts.items() if int(key) <= position},
            suspect_to=min(self.suspect_to, position),
        )

    @property
    def finished(self) -> int:
        """The position up to which every record is finished."""
        return self.open[0] - 1 if self.open else self.top


class Partition(Window[Message]):
    """The window of one partition, for as long as a consumer owns it.

    Attributes:
        place: The key of the note that holds the progress.
        revision: The revision of that note.
        written: The `version` of the window that the note holds.
        progress: Kept current, except for `open` and `top`, which `packed` computes.
        owner: The owner id with which the partition was acquired.
        clock: The broker's time minus the monotonic time.
        pending_retries: The notes of long retries that are not stored yet.
        account: The buffer's part of the process's read-ahead budget. The owner closes it.
        drained: Clear while the reader waits for room in the buffer.
    """

    def __init__(
        self, place: str, revision: int, progress: CommittedState, clock: float, tombstone: Tombstone | None
    ) -> None:
        super().__init__()
        self.place = place
        self.number = int(place.rpartition(".")[2])
        self.revision = revision
        self.progress = progress
        self.clock = clock
        self.written = 0
        self.pending_retries = list[Note]()
        self.owner = progress.owner
        self.retiring = False
        self.settled = asyncio.Event()
        self.drained = asyncio.Event()
        self.drained.set()
        self.account = buffer_account()
        self._account = self.account
        self._tombstone = tombstone  # of an earlier group with the same name
        self._unread = deque(progress.open)
        self._open = dict[int, None]()
        self._read_to = progress.top

    @property
    def window(self) -> Partition:
        return self

    @property
    def wants_more(self) -> bool:
        """Whether the buffer has room, so that more records should be read (C10)."""
        return (
            len(self._ready) < READ_AHEAD
            and len(self._open) < MAX_BUFFERED_MESSAGES
            and self._kept_bytes < MAX_BUFFERED_BYTES
            and self.account.room > (self._kept_bytes // 2 if self._ready else 0)  # avoids many tiny reads
        )

    def wake_reader(self) -> None:
        """Let the reader continue if the buffer has room again."""
        if not self.drained.is_set() and self.wants_more:
            self.drained.set()

    @property
    def read_to(self) -> int:
        """The highest position that this or an earlier owner has read."""
        return self._read_to

    @property
    def read_after(self) -> int:
        """The position after which to read next. It skips the records that earlier owners have finished."""
        return self._unread[0] - 1 if self._unread else self._read_to

    def fetched(self, records: Sequence[Record], topic: str, group: str) -> None:
        """Add the records that were read after `read_after`, unless they are finished or for another group."""
        for record in records:
            if self._is_unfinished(record.position):
                message = message_of(topic, record)
                only_group, *attempts = retry_state_of(record) or (message.only_group,)
                if only_group is None or (only_group == group and not self._is_of_deleted_group(record, attempts)):
                    self._add(Entry(record.position, message.key, message.size, message), attempts)
                else:
                    self.version += 1  # so that the progress is stored on an idle topic, too

        if not records:
            self.progress.suspects = 0  # the process that crashed cannot have received later records

    def _is_of_deleted_group(self, record: Record, carried: list[Any]) -> bool:
        return self._tombstone is not None and bool(carried) and self._tombstone.covers(record, due=carried[-1])

    def _is_unfinished(self, position: int) -> bool:
        while self._unread and self._unread[0] <= position:
            if (unread := self._unread.popleft()) == position:
                return True
            self.progress.attempts.pop(str(unread), None)  # its record was deleted externally

        is_new = position > self._read_to
        self._read_to = max(position, self._read_to)
        return is_new

    def _add(self, entry: Entry[Message], carried: list[Any]) -> None:
        """Add a message with its attempt state. `carried` is the state in the record of a returned long retry."""
        progress = self.progress
        if progress.suspects and entry.position > progress.suspect_to:
            progress.suspects -= 1
            progress.suspect_to = entry.position

        entry.redelivered = entry.position <= progress.suspect_to
        if stored := progress.attempts and progress.attempts.get(str(entry.position)):
            entry.failures, entry.crashes, _, entry.apart, due, entry.redelivered, *_ = stored
            entry.due = due and due - self.clock
        elif carried:
            entry.failures, entry.crashes, due = carried
            entry.apart = True
            entry.due = due - self.clock

        self._open[entry.position] = None
        self.add(entry)

    def may_be_new(self, entry: Entry[Message]) -> bool:
        if self.version - self.written >= MAX_UNCOMMITTED:
            return False
        self.version += 1  # the caller now takes the message, which moves `top`
        return True

    def take(self, room: Room[Message], *, now: float) -> Sequence[Entry[Message]]:
        taken = super().take(room, now=now)
        self.wake_reader()
        return taken

    def note(self, entry: Entry[Message]) -> None:
        self.version += 1
        row = [entry.failures, entry.crashes, entry.begun, entry.apart, entry.due and round(entry.due + self.clock, 3)]
        if any(row) or entry.redelivered != (entry.position <= self.progress.suspect_to):
            self.progress.attempts[str(entry.position)] = [*row, entry.redelivered]
        else:
            self.progress.attempts.pop(str(entry.position), None)

    def forget(self, entry: Entry[Message]) -> None:
        del self._open[entry.position]
        if self.progress.attempts:
            self.progress.attempts.pop(str(entry.position), None)

    def postpone(self, entry: Entry[Message], retry: Retry) -> None:
        """Finish a message here, and store it in a note until its period begins, so that it blocks nothing (C6)."""
        due = time.monotonic() + self.clock + retry.delay.total_seconds()
        record = record_of(entry.content, self.number)
        carried = json.dumps([retry.delivery.group, entry.failures + retry.counts, entry.crashes, due])
        content = pack({}, replace(record, attributes={**record.attributes, RETRY_ATTRIBUTE: carried}))

        period = max(int(due // PERIOD_SECONDS), self.progress.period)
        name = f"{entry.position}-{crc32(entry.content.id.encode())}"  # a position may be used again after a data loss
        self.pending_retries.append(Note(f"{self.retries}.{period}.{name}", content))
        self.finish(entry)

    @property
    def retries(self) -> str:
        """The key prefix of this partition's long retries."""
        return f"retry.{self.place.partition('.')[2]}"

    def packed(self, now: float) -> bytes:
        """Return the serialized progress. `now` is the broker's time."""
        top = max(self.progress.top, self._ready[0].position - 1) if self._ready else self._read_to
        unfinished = [*takewhile(top.__ge__, self._open), *self._unread]
        return replace(self.progress, top=top, open=unfinished, written_at=now).packed()
