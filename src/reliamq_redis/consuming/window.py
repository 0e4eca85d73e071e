"""The pending entries of one partition that a consumer holds in memory, and their unwritten changes.

This module does no I/O. `reliamq.parts.window` decides which message is delivered next; this module adds entry ids
and the attempt state that Redis stores.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from reliamq.parts.attempts import NONE, Attempts
from reliamq.parts.window import Entry, Room, Window
from reliamq.runtime.read_ahead import Account
from reliamq.spi import Message, Retry
from reliamq_redis.wire.records import fields_of, format_attempts, order_of

__all__ = ["Changes", "Grant", "StreamEntry", "StreamWindow", "order_of"]

MAX_WINDOW_BYTES = 16 * 1024 * 1024
"""Fetching pauses while the buffered messages exceed this size."""


@dataclass(frozen=True, slots=True)
class Grant:
    """The stored state of a partition, returned when its lease is acquired.

    Attributes:
        is_new: Whether the group was missing on the stream, and now starts at the first entry.
        position: The group's last delivered id.
        died: Whether the previous owner crashed, possibly while handling any of the pending entries.
        crash_watermark: Entries up to this id may have been delivered to an owner that crashed, now or earlier.
        attempts: The stored attempt state, by entry id.
        clock_offset: The lower and upper bound of the server's clock minus this process's monotonic clock, in seconds.
        retries_after: Retries in the stream up to this id belong to a deleted group of the same name.
    """

    is_new: bool
    position: str
    died: bool
    crash_watermark: str
    attempts: Mapping[str, Attempts]
    clock_offset: tuple[float, float]
    retries_after: str = "0-0"


class StreamEntry(Entry[Message]):
    """A message in the window.

    This extends `Entry` instead of wrapping the message, because every extra object burdens the garbage collector.

    Attributes:
        id: The stream entry id.
        rewritable: Whether the entry is valid and small enough to be written again as a postponed retry.
    """

    __slots__ = ("id", "rewritable")
    id: str
    rewritable: bool


@dataclass(slots=True)
class Changes:
    """The changes to a partition that one write stores.

    Attributes:
        acknowledged: The ids of entries to acknowledge.
        cleared: The ids of entries whose stored attempt state can be deleted.
        attempts: The attempt state to store, by entry id.
        postponed: Retries that wait outside the stream: the entry id, the delay in milliseconds, and the fields of the
            entry to append when the retry is due.
    """

    acknowledged: list[str] = field(default_factory=list)
    cleared: list[str] = field(default_factory=list)
    attempts: dict[str, Attempts] = field(default_factory=dict)
    postponed: list[tuple[str, int, Sequence[bytes]]] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self.acknowledged or self.cleared or self.attempts or self.postponed)


class StreamWindow(Window[Message]):
    """Holds up to `prefetch` pending entries of one partition, and collects the changes to write.

    Attributes:
        account: The window's part of the process's read-ahead budget.
        on_room: Called if the window has room after messages were taken for delivery.
    """

    def __init__(self, group: str, grant: Grant, account: Account, *, prefetch: int) -> None:
        super().__init__()
        self.account = self._account = account
        self.on_room: Callable[[], object] | None = None
        self._group = group
        self._grant = grant
        self._prefetch = prefetch

        self._restored = dict(grant.attempts)  # stored attempt state whose entry has not been fetched yet
        self._recorded = set(grant.attempts)  # ids that may have attempt state on the server
        self._positions = itertools.count(1)
        self._pending_count = 0

        self._changed: dict[str, StreamEntry] = {}
        self._unwritten = Changes()

    # --- fetched entries -------------------------------------------------------------------------------------------

    @property
    def capacity(self) -> int:
        """How many entries may be fetched now (C10)."""
        return max(0, self._prefetch - self._pending_count)

    @property
    def free_bytes(self) -> int:
        """How many bytes may be fetched now. Unless this is 0, one entry may be fetched whatever its size."""
        return max(0, min(MAX_WINDOW_BYTES - self._kept_bytes, self.account.room))

    @property
    def has_room(self) -> bool:
        return self._pending_count < self._prefetch and (not self._kept_bytes or self.free_bytes > 0)

    @property
    def lacks_attempted_entries(self) -> bool:
        """Whether a pending entry with stored attempt state has not been added yet."""
        return bool(self._restored)

    def take(self, room: Room[Message], *, now: float) -> Sequence[Entry[Message]]:
        taken = super().take(room, now=now)
        if self.on_room is not None and self.has_room:
            self.on_room()
        return taken

    def add_new(self, message: Message, entry_id: str) -> None:
        """Add the first delivery of a valid entry that carries no attempt state. This is the fast path."""
        self.add(self._entry(message, entry_id, True))

    def add_fetched(
        self, message: Message, entry_id: str, carried: Attempts, *, rewritable: bool, was_pending: bool, now: float
    ) -> None:
        """Add any fetched entry, and restore its attempt state.

        Args:
            message: The decoded message.
            entry_id: The stream entry id.
            carried: The attempt state in the entry's own fields, which a postponed retry has.
            rewritable: See `StreamEntry`.
            was_pending: Whether the entry was recovered from the pending entries list.
            now: The monotonic time in seconds.
        """
        entry = self._entry(message, entry_id, rewritable)
        stored = self._restored.pop(entry_id, None)
        attempts = stored or carried

        entry.failures = attempts.failures
        entry.crashes = attempts.crashes
        entry.apart = attempts.gave_way
        entry.crashes += self._grant.died and attempts.begun

        due = attempts.due - self._grant.clock_offset[0]
        waits = due > now  # if so, no handler has seen the message since its retry was stored
        entry.due = due if waits else 0.0
        entry.redelivered = was_pending and not waits and self._may_have_crashed(entry_id, stored)
        self.add(entry, waits=entry.apart or (waits and entry.key is None))

        if stored is not None and (self._grant.died or stored.begun):
            self.note(entry)  # the recorded attempt ended with a crash or with the loss of the partition

    def _entry(self, message: Message, entry_id: str, rewritable: bool) -> StreamEntry:
        entry = StreamEntry(next(self._positions), message.key, message.size, message)
        entry.id = entry_id
        entry.rewritable = rewritable

        self._pending_count += 1
        return entry

    def _may_have_crashed(self, entry_id: str, stored: Attempts | None) -> bool:
        """Return whether a process may have crashed while handling an entry."""
        if self._grant.died:
            return True
        return stored.redelivered if stored is not None else order_of(entry_id) <= order_of(self._grant.crash_watermark)

    def owns_retry(self, entry_id: str, group: str) -> bool:
        """Return whether a retry that `group` appended to the stream is for this window's group."""
        return group == self._group and order_of(entry_id) > order_of(self._grant.retries_after)

    def skip(self, entry_id: str) -> None:
        """Acknowledge an entry without delivering it, because it is for another group or was deleted."""
        self._unwritten.acknowledged.append(entry_id)

    def finish_recovery(self) -> None:
        """Clear orphaned attempt state. Call this after all pending entries have been added."""
        self._unwritten.cleared += self._restored
        self._restored.clear()

    # --- unwritten changes -----------------------------------------------------------------------------------------

    def note(self, entry: StreamEntry) -> None:  # type: ignore[override]  # this window has no other entries
        """Make the next write store the entry's attempt state, or delete it if it is empty."""
        self._changed[entry.id] = entry

    def forget(self, entry: StreamEntry) -> None:  # type: ignore[override]  # as above
        """Make the next write acknowledge the entry."""
        entry_id = entry.id
        self._unwritten.acknowledged.append(entry_id)
        self._untrack(entry_id)
        if entry_id in self._recorded:
            self._unwritten.cleared.append(entry_id)
            self._recorded.discard(entry_id)

    def _untrack(self, entry_id: str) -> None:
        self._changed.pop(entry_id, None)
        self._pending_count -= 1

    def postpone(self, entry: StreamEntry, retry: Retry) -> None:
        """Move a non-blocking retry out of the stream until it is due, so that it does not occupy the window (C6)."""
        self._unhand(entry)

        attempts = Attempts(entry.failures + retry.counts, entry.crashes, gave_way=True)
        fields = fields_of(entry.content, {"attempts": format_attempts(attempts), "for": self._group})
        self._unwritten.postponed.append((entry.id, int(retry.delay.total_seconds() * 1000), fields))

        self._untrack(entry.id)
        self._recorded.discard(entry.id)

    def changes(self) -> Changes:
        """Return and reset the changes since the last call. The caller must write or requeue them."""
        unwritten = self._unwritten
        changed = self._changed
        self._unwritten = Changes()
        self._changed = {}

        for entry_id, entry in changed.items():
            attempts = self._attempts(entry)
            if attempts != NONE:
                unwritten.attempts[entry_id] = attempts
                self._recorded.add(entry_id)
            elif entry_id in self._recorded:
                unwritten.cleared.append(entry_id)
                self._recorded.discard(entry_id)
        return unwritten

    def requeue_changes(self, changes: Changes) -> None:
        """Take back the changes of a failed write, so that the next write repeats them."""
        newer = self._unwritten
        pending = {entry.id: entry for entry in self.entries() if isinstance(entry, StreamEntry)}
        for entry_id in (*changes.attempts, *changes.cleared):
            if entry_id in pending:
                self._changed.setdefault(entry_id, pending[entry_id])  # the next write uses its latest attempt state
                self._recorded.add(entry_id)  # the failed write may have been applied

        cleared = [entry_id for entry_id in (*changes.cleared, *changes.attempts) if entry_id not in pending]
        self._unwritten = Changes(
            acknowledged=changes.acknowledged + newer.acknowledged,
            cleared=cleared + newer.cleared,
            postponed=changes.postponed + newer.postponed,
        )

    def _attempts(self, entry: StreamEntry) -> Attempts:
        due = (int((entry.due + self._grant.clock_offset[1]) * 1000) + 1) / 1000 if entry.due else 0.0
        return Attempts(entry.failures, entry.crashes, entry.begun, entry.apart, due, entry.redelivered)
