"""The messages of one share that a member has in memory, and the changes that it must write to the server.

Nothing here awaits.  `reliamq.parts.window`, which all backends use, decides which message is delivered next.  This
file adds the ids of stream entries, and the attempts that Redis stores.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from reliamq.parts.attempts import NONE, Attempts
from reliamq.parts.window import Entry, Window
from reliamq.spi import Message, Retry
from reliamq_redis.wire.records import fields_of, order_of, text_of

__all__ = ["Changes", "Grant", "Held", "StreamWindow", "order_of"]

ROOM_BYTES = 16 * 1024 * 1024
"""When the messages that wait here are larger together, nothing more is fetched."""
FIRST_TAKEN = 16  # entries, while nobody knows how large they are


@dataclass(frozen=True, slots=True)
class Grant:
    """What the server tells a member that takes a share.

    is_new: the group was missing on the stream, and now begins at the first entry.
    position: the id of the last entry that the group has fetched.
    died: the previous member died, and may have been handling any of the unfinished messages.
    suspect: entries up to this id may have been in the hands of a member that died, the previous or an earlier one.
    attempts: the stored attempts, by the id of the entry.
    ahead: by how many seconds the server's clock is ahead of this process's monotonic clock, at least and at most.
    """

    is_new: bool
    position: str
    died: bool
    suspect: str
    attempts: Mapping[str, Attempts]
    ahead: tuple[float, float]


class Held(Entry[Message]):
    """A message in the window of a share.  id: the id of its stream entry.  ours: the entry is valid, and small enough
    for reliamq to write it again when the message waits for a retry.

    It is the entry itself, and not its content, because each object that waits makes work for the garbage collector.
    """

    __slots__ = ("id", "ours")
    id: str
    ours: bool


@dataclass(slots=True)
class Changes:
    """What a member must write to the server about the messages of one share.

    finished: ids of finished entries.  forgotten: ids of entries whose stored attempts can be removed.
    attempts: the attempts to store, by the id of the entry.
    away: messages that wait outside the stream for their retry.  For each: the id of its entry, the milliseconds to
        wait, and the fields of the entry that the stream gets then.
    """

    finished: list[str] = field(default_factory=list)
    forgotten: list[str] = field(default_factory=list)
    attempts: dict[str, Attempts] = field(default_factory=dict)
    away: list[tuple[str, int, Sequence[bytes]]] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self.finished or self.forgotten or self.attempts or self.away)


class StreamWindow(Window[Message]):
    """The unfinished messages of one share that a member has in memory, and the changes that it must write.

    prefetch: how many messages it may have.  passed_over: how many entries for other groups came since the last write.
    """

    def __init__(self, group: str, grant: Grant, *, prefetch: int) -> None:
        super().__init__()
        self._group, self._grant, self._prefetch = group, grant, prefetch
        self._restored, self._recorded = dict(grant.attempts), set(grant.attempts)
        self._positions = itertools.count(1)
        self._unfinished = self._largest = self.passed_over = 0
        self._changed: dict[str, Held] = {}
        self._owed = Changes()

    # --- entries that come -----------------------------------------------------------------------------------------

    @property
    def room(self) -> int:
        """How many entries may be fetched now (C10)."""
        if self._kept_bytes >= ROOM_BYTES:
            return 0
        fitting = (ROOM_BYTES - self._kept_bytes) // self._largest if self._largest else FIRST_TAKEN
        return min(max(1, fitting), max(0, self._prefetch - self._unfinished))

    def take_new(self, message: Message, name: str) -> None:
        """Add a message that the group has fetched for the first time, and whose valid entry carries no attempts."""
        self.add(self._entry(message, name, True))

    def take_in(
        self, message: Message, name: str, carried: Attempts, *, ours: bool, came_back: bool, now: float
    ) -> None:
        """Add any message that was just fetched.  name: the id of its entry.  now: monotonic seconds.

        carried: the attempts stored in the stream entry itself.  came_back: the group had fetched the entry earlier.
        """
        entry, written = self._entry(message, name, ours), self._restored.pop(name, None)
        known = written or carried
        entry.failures, entry.crashes, entry.apart = known.failures, known.crashes, known.gave_way
        entry.crashes += self._grant.died and known.begun
        due = known.due - self._grant.ahead[0]
        waits = due > now  # nobody has had the message since its retry was stored
        entry.due = due if waits else 0.0
        entry.redelivered = came_back and not waits and self._is_suspect(name, written)
        self.add(entry, waits=entry.apart or (waits and entry.key is None))
        if written is not None and (self._grant.died or written.begun):
            self.note(entry)  # the start that was stored has ended, with its process or with the lost share

    def _entry(self, message: Message, name: str, ours: bool) -> Held:
        entry = Held(next(self._positions), message.key, message.size, message)
        entry.id, entry.ours = name, ours
        self._unfinished += 1
        if entry.size > self._largest:
            self._largest = entry.size
        return entry

    def _is_suspect(self, name: str, written: Attempts | None) -> bool:
        """Return whether a process may have died handling an entry.  name: its id.  written: its stored attempts."""
        if self._grant.died:
            return True
        return written.redelivered if written is not None else order_of(name) <= order_of(self._grant.suspect)

    def pass_over(self, name: str) -> None:
        """Let the next write finish the entry with the id `name`, which is for another group or was removed."""
        self._owed.finished.append(name)
        self.passed_over += 1

    def all_came(self) -> None:
        """Called when the window has all unfinished entries, so that stored attempts at any others can be removed."""
        self._owed.forgotten += self._restored
        self._restored.clear()

    # --- what must be written --------------------------------------------------------------------------------------

    def note(self, entry: Held) -> None:  # type: ignore[override]  # this window has no other entries
        """Let the next write store the attempts at a message, or remove them if there are none."""
        self._changed[entry.id] = entry

    def forget(self, entry: Held) -> None:  # type: ignore[override]  # as above
        """Let the next write tell the server that a message is finished."""
        name = entry.id
        self._owed.finished.append(name)
        self._leaves(name)
        if name in self._recorded:
            self._owed.forgotten.append(name)
            self._recorded.discard(name)

    def _leaves(self, name: str) -> None:
        self._changed.pop(name, None)
        self._unfinished -= 1

    def send_away(self, entry: Held, retry: Retry) -> None:
        """Let a message wait for its retry outside the stream, so that it takes no room in the window (C6)."""
        self._unhand(entry)
        attempts = Attempts(entry.failures + retry.counts, entry.crashes, gave_way=True)
        fields = fields_of(entry.content, {"attempts": text_of(attempts), "for": self._group})
        self._owed.away.append((entry.id, int(retry.delay.total_seconds() * 1000), fields))
        self._leaves(entry.id)
        self._recorded.discard(entry.id)

    def changes(self) -> Changes:
        """Return the changes since the last call, which must be written to Redis."""
        owed, self._owed, self.passed_over = self._owed, Changes(), 0
        changed, self._changed = self._changed, {}
        for name, entry in changed.items():
            attempts = self._attempts(entry)
            if attempts != NONE:
                owed.attempts[name] = attempts
                self._recorded.add(name)
            elif name in self._recorded:
                owed.forgotten.append(name)
                self._recorded.discard(name)
        return owed

    def not_written(self, changes: Changes) -> None:
        """Take back changes that could not be written, so that `changes` returns them again."""
        newer = self._owed
        unfinished = {entry.id: entry for entry in self.entries() if isinstance(entry, Held)}
        for name in (*changes.attempts, *changes.forgotten):
            if name in unfinished:
                self._changed.setdefault(name, unfinished[name])  # with the attempts that it has then
                self._recorded.add(name)  # perhaps: nobody knows how much was written
        forgotten = [name for name in (*changes.forgotten, *changes.attempts) if name not in unfinished]
        self._owed = Changes(
            finished=changes.finished + newer.finished,
            forgotten=forgotten + newer.forgotten,
            away=changes.away + newer.away,
        )

    def _attempts(self, entry: Held) -> Attempts:
        due = (int((entry.due + self._grant.ahead[1]) * 1000) + 1) / 1000 if entry.due else 0.0
        return Attempts(entry.failures, entry.crashes, entry.begun, entry.apart, due, entry.redelivered)
