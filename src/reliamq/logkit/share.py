"""Keeps what a member knows of one share, and the progress from which the next owner goes on.  Nothing here awaits."""

from __future__ import annotations

import asyncio
import json
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field, fields, replace
from itertools import takewhile
from typing import Any
from zlib import crc32

from pydantic_core import from_json, to_json

from reliamq.logkit.codec import RETRY, carried_by, message_of, pack, record_of
from reliamq.logkit.contract import Note, Record
from reliamq.parts.window import Entry, Room, Window
from reliamq.spi import Message, Retry

STRIDE = 1_000
"""An owner delivers at most this many messages beyond its stored progress.  After a crash, these are the suspects."""
READ_AHEAD, MOST_MESSAGES, MOST_BYTES = 250, 5_000, 8 * 2**20
PERIOD, EARLY = 20, 10
"""A long retry waits in a note, filed under the period of PERIOD seconds in which it is due.

Such notes return to the log EARLY seconds before their period begins.  PERIOD + EARLY must not exceed
`reliamq.parts.shares.LONG`, so that no note is added to a period that is returning.
"""


@dataclass(slots=True)
class Progress:
    """Holds what a group has stored about one share.

    owner: who has the share; empty after a clean hand-over.
    top: every record up to this position is finished, except those in `open`.  No later record is finished.
    attempts: for a position: failures, crashes, begun, gave way, due time (Unix seconds), redelivered.
    suspect_to: a process that died may have had the records up to this position.
    suspects: how many of the records after that position it may have had as well.
    period: the retries of all earlier periods are back in the log; 0: the share never had an owner.
    stored_until: no record up to `top` was stored later, in Unix nanoseconds; 0: unknown. See `.history`.
    written_at: when the owner wrote this progress, in Unix seconds by the broker's clock; 0: unknown.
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
    def read(cls, note: Note) -> Progress:
        values = from_json(note.content)
        # An earlier version stores fewer fields, and a later one may store more
        return cls(**{known.name: values[known.name] for known in fields(cls) if known.name in values})

    def packed(self) -> bytes:
        return to_json(self)

    def taken_by(self, owner: str, now: float) -> Progress:
        """Return the progress that a new owner stores.  If the last one died, its messages are suspects (C4)."""
        taken = replace(self, owner=owner, period=self.period or int(now // PERIOD), written_at=now)
        if self.owner:
            taken.suspect_to, taken.suspects = max(self.suspect_to, self.top), STRIDE
            taken.attempts = {
                position: [failures, crashes + begun, False, gave_way, due, due <= now]
                for position, (failures, crashes, begun, gave_way, due, *_) in self.attempts.items()
            }
        return taken

    def rewound_to(self, position: int) -> Progress:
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


class Share(Window[Message]):
    """Keeps the window of a share's messages for as long as a member has the share.

    place, revision: of the note with its progress.  written: the `version` of the window that this note holds.
    progress: kept up to date, except `open` and `top`, which `packed` works out.  owner: as it was taken.
    clock: the broker's time minus the monotonic time.  leaving: the notes of long retries that are not stored yet.
    """

    def __init__(self, place: str, revision: int, progress: Progress, clock: float) -> None:
        super().__init__()
        self.place, self.number, self.revision = place, int(place.rpartition(".")[2]), revision
        self.progress, self.clock, self.written, self.leaving = progress, clock, 0, list[Note]()
        self.owner, self.retiring, self.settled, self.drained = progress.owner, False, asyncio.Event(), asyncio.Event()
        self._unread, self._open, self._read_to = deque(progress.open), dict[int, None](), progress.top

    @property
    def window(self) -> Share:
        return self

    @property
    def wants_more(self) -> bool:
        """True if so few messages wait in memory that more should be read (C10)."""
        return len(self._ready) < READ_AHEAD and len(self._open) < MOST_MESSAGES and self._kept_bytes < MOST_BYTES

    @property
    def read_to(self) -> int:
        """The highest position that this or an earlier owner has read."""
        return self._read_to

    @property
    def read_after(self) -> int:
        """The position after which to read next.  It jumps over the records that earlier owners have finished."""
        return self._unread[0] - 1 if self._unread else self._read_to

    def fetched(self, records: Sequence[Record], topic: str, group: str) -> None:
        """Add the records that were read after `read_after`, unless they are finished or for another group."""
        for record in records:
            if self._is_unfinished(record.position):
                message = message_of(topic, record)
                only_group, *attempts = carried_by(record) or (message.only_group,)
                if only_group is None or only_group == group:
                    self._add(Entry(record.position, message.key, message.size, message), attempts)
                else:
                    self.version += 1  # so that the progress is stored on a quiet topic, too
        if not records:
            self.progress.suspects = 0  # the process that died cannot have had later ones

    def _is_unfinished(self, position: int) -> bool:
        while self._unread and self._unread[0] <= position:
            if (unread := self._unread.popleft()) == position:
                return True
            self.progress.attempts.pop(str(unread), None)  # somebody has deleted its record
        is_new, self._read_to = position > self._read_to, max(position, self._read_to)
        return is_new

    def _add(self, entry: Entry[Message], carried: list[Any]) -> None:
        """Add a message with its attempts.  carried: the attempts in its record, if it was put off before."""
        progress = self.progress
        if progress.suspects and entry.position > progress.suspect_to:
            progress.suspects, progress.suspect_to = progress.suspects - 1, entry.position
        entry.redelivered = entry.position <= progress.suspect_to
        if stored := progress.attempts and progress.attempts.get(str(entry.position)):
            entry.failures, entry.crashes, _, entry.apart, due, entry.redelivered, *_ = stored
            entry.due = due and due - self.clock
        elif carried:
            entry.failures, entry.crashes, entry.apart, entry.due = *carried[:2], True, carried[2] - self.clock
        self._open[entry.position] = None
        self.add(entry)

    def may_be_new(self, entry: Entry[Message]) -> bool:
        if self.version - self.written >= STRIDE:
            return False
        self.version += 1  # the caller now takes the message, which moves `top`
        return True

    def take(self, room: Room[Message], *, now: float) -> Sequence[Entry[Message]]:
        taken = super().take(room, now=now)
        if self.wants_more:
            self.drained.set()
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

    def put_off(self, entry: Entry[Message], retry: Retry) -> None:
        """Finish a message here, and keep it in a note until its period begins, so that it holds up nothing (C6)."""
        due, record = time.monotonic() + self.clock + retry.delay.total_seconds(), record_of(entry.content, self.number)
        carried = json.dumps([retry.delivery.group, entry.failures + retry.counts, entry.crashes, due])
        content = pack({}, replace(record, attributes={**record.attributes, RETRY: carried}))
        period = max(int(due // PERIOD), self.progress.period)
        name = f"{entry.position}-{crc32(entry.content.id.encode())}"  # a position may be used again after a data loss
        self.leaving.append(Note(f"{self.retries}.{period}.{name}", content))
        self.finish(entry)

    @property
    def retries(self) -> str:
        """How the places of this share's long retries begin."""
        return f"retry.{self.place.partition('.')[2]}"

    def packed(self, now: float) -> bytes:
        """Return the progress to store.  now: the broker's time."""
        top = max(self.progress.top, self._ready[0].position - 1) if self._ready else self._read_to
        unfinished = [*takewhile(top.__ge__, self._open), *self._unread]
        return replace(self.progress, top=top, open=unfinished, written_at=now).packed()
