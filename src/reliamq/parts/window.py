"""The messages of one share that a member has in memory, and which of them may be delivered next.

A share is a part of a group's keys that belongs to one member at a time: a partition, a stream, a queue.  The window
delivers the messages of a key in order (C3), and keeps the attempts of a message that comes back (C4).  It awaits
nothing, and the caller tells it the time.  The backend fetches messages and stores what must survive.

A message is in one of three places:

- ready: the message was not delivered since the backend fetched it.
- handed: the message is delivered and not settled.
- back: the message was released, lost its lease, or waits for its retry; or it waits behind such a message of its key.
  A message without a key, or one that gave way, waits alone.
"""

from __future__ import annotations

import heapq
from bisect import insort
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Generic, TypeVar

__all__ = ["Entry", "Room", "Window"]

Content = TypeVar("Content")


class Entry(Generic[Content]):
    """An unfinished message of a share.  All times are in monotonic seconds.

    position: its place in the share.  size: its bytes, for limits.  content: what the backend keeps of the message.
    hand: the number of the current delivery; 0: it is not delivered.  until: when the lease of the delivery ends.
    started: its handler was allowed to start.  begun: the broker is told that its handler starts.
    due: when it may be delivered.  apart: it gave way to later messages of its key.
    """

    __slots__ = (
        "_key",
        "apart",
        "begun",
        "content",
        "crashes",
        "due",
        "failures",
        "hand",
        "position",
        "redelivered",
        "size",
        "started",
        "until",
    )

    def __init__(self, position: int, key: bytes | None, size: int, content: Content) -> None:
        self.position, self._key, self.size, self.content = position, key, size, content
        self.failures = self.crashes = self.hand = 0
        self.started = self.begun = self.apart = self.redelivered = False
        self.due = self.until = 0.0

    @property
    def key(self) -> bytes | None:
        """The key whose order the message keeps.  None if it has no key, or gave way to later messages of its key."""
        return None if self.apart else self._key

    def __lt__(self, other: Entry[Content]) -> bool:
        return self.position < other.position


class _Hold(Generic[Content]):
    """The messages of one key that came back, and later ones that wait behind them, in order of position.

    out: how many messages of the key are delivered and not settled.  The messages here wait until it is 0.
    """

    __slots__ = ("entries", "out")

    def __init__(self, out: int) -> None:
        self.entries: list[Entry[Content]] = []
        self.out = out


class Room(Generic[Content]):
    """A batch of deliveries that is being filled, and its limits.

    limit: the most messages.  max_bytes: how many bytes are left.  The first message fits, however large it is.
    until: when the leases of the deliveries end, in monotonic seconds.  hands: yields a new number for each delivery.
    """

    __slots__ = ("hands", "limit", "max_bytes", "taken", "until")

    def __init__(self, limit: int, max_bytes: int, until: float, hands: Iterator[int]) -> None:
        self.limit, self.max_bytes, self.until, self.hands = limit, max_bytes, until, hands
        self.taken: list[Entry[Content]] = []

    def admits(self, entry: Entry[Content]) -> bool:
        """Return whether this batch of deliveries has room for one more message, by number and by bytes."""
        return not self.taken or (len(self.taken) < self.limit and entry.size <= self.max_bytes)

    def take(self, entry: Entry[Content]) -> None:
        """Add a message to this batch of deliveries, and give its delivery a number and a lease."""
        self.max_bytes -= entry.size
        self.taken.append(entry)
        entry.hand, entry.until = next(self.hands), self.until


class Window(Generic[Content]):
    """Keeps the unfinished messages of one share, and decides which of them to deliver next.

    version: grows whenever a delivery ends, so that a backend sees whether it has stored the latest state.
    A subclass may forbid deliveries (`may_go`, `may_be_new`), and learns which attempts it must store
    (`note`, `forget`).
    """

    def __init__(self) -> None:
        self._ready: deque[Entry[Content]] = deque()
        self._handed: dict[int, Entry[Content]] = {}
        self._holds: dict[bytes, _Hold[Content]] = {}
        self._alone: list[tuple[float, int, Entry[Content]]] = []
        self._kept = self._kept_bytes = 0  # the messages that are not delivered: how many, and their bytes
        self.version = 0

    # --- what a subclass decides -----------------------------------------------------------------------------------

    def may_go(self, entry: Entry[Content]) -> bool:
        """Return whether a message may be delivered now.  If not, it waits, and messages behind it may wait, too."""
        return True

    def may_be_new(self, entry: Entry[Content]) -> bool:
        """Return whether a message may be delivered for the first time now.  If not, all first deliveries wait."""
        return True

    def note(self, entry: Entry[Content]) -> None:
        """Called when the attempts or the due time of a message may have changed, so that a subclass can store them."""

    def forget(self, entry: Entry[Content]) -> None:
        """Called when a message is finished, so that a subclass can remove what it stored about the attempts."""

    # --- what is here ----------------------------------------------------------------------------------------------

    def add(self, entry: Entry[Content], *, waits: bool = False) -> None:
        """Add a message to the window.  Its position must be higher than that of every message added before.

        waits: True: only this message waits until it is due, and later ones overtake it.  This is allowed only if it
            has no key or gave way to later messages.
        """
        self._keep(entry)
        if waits:
            self._put_back(entry)
        else:
            self._ready.append(entry)

    def entries(self) -> Iterator[Entry[Content]]:
        """Yield all messages of the window, in any order."""
        yield from self._ready
        yield from self._handed.values()
        yield from self.back()

    def back(self) -> Iterator[Entry[Content]]:
        """Yield the messages that came back, and those that wait behind them, in any order."""
        for _, _, entry in self._alone:
            yield entry
        for hold in self._holds.values():
            yield from hold.entries

    def count_delayed(self, now: float) -> int:
        """Return how many messages wait for a retry that is not due yet, or behind such a message of their key."""
        alone = sum(due > now for due, _, _ in self._alone)
        in_order = sum(len(hold.entries) for hold in self._holds.values() if hold.entries and hold.entries[0].due > now)
        return alone + in_order

    # --- delivering ------------------------------------------------------------------------------------------------

    def take(self, room: Room[Content], *, now: float) -> Sequence[Entry[Content]]:
        """Add the messages that may be delivered now to the batch `room`, while they fit.  Return the whole batch."""
        self._take_alone(room, now)
        for key in list(self._holds):
            self._take_held(key, room, now)
        self._take_ready(room, now)
        return room.taken

    def _hand(self, entry: Entry[Content], room: Room[Content]) -> None:
        room.take(entry)
        self._handed[entry.position] = entry
        self._kept -= 1
        self._kept_bytes -= entry.size

    def _take_alone(self, room: Room[Content], now: float) -> None:
        while self._alone and self._alone[0][0] <= now and self._goes(self._alone[0][2], room):
            self._hand(heapq.heappop(self._alone)[2], room)

    def _take_held(self, key: bytes, room: Room[Content], now: float) -> None:
        hold = self._holds[key]
        if hold.out:  # a message of the key is being handled, and may come back
            return
        while hold.entries and hold.entries[0].due <= now and self._goes(hold.entries[0], room):
            self._hand(hold.entries.pop(0), room)
            hold.out += 1
        if not hold.entries:
            del self._holds[key]

    def _take_ready(self, room: Room[Content], now: float) -> None:
        # Every message passes here, so what `_goes` and `_hand` do is written out
        ready, taken, handed, hands = self._ready, room.taken, self._handed, room.hands
        while ready and self.may_go(entry := ready[0]):
            if (taken and (len(taken) >= room.limit or entry.size > room.max_bytes)) or not self.may_be_new(entry):
                return
            ready.popleft()
            if entry.due > now or (self._holds and entry.key in self._holds):
                self._put_back(entry)
                continue
            entry.hand, entry.until = next(hands), room.until
            handed[entry.position] = entry
            taken.append(entry)
            room.max_bytes -= entry.size
            self._kept -= 1
            self._kept_bytes -= entry.size

    def _goes(self, entry: Entry[Content], room: Room[Content]) -> bool:
        return self.may_go(entry) and room.admits(entry)

    def next_due(self) -> float | None:
        """Return the monotonic time when a released or failed message may be delivered next; None: there is none."""
        # Messages that wait until another delivery of their key has ended have no time yet
        dues = [hold.entries[0].due for hold in self._holds.values() if hold.entries and not hold.out]
        if self._alone:
            dues.append(self._alone[0][0])
        return min(dues, default=None)

    # --- what is delivered -----------------------------------------------------------------------------------------

    @property
    def handed(self) -> int:
        """How many messages are delivered and not settled."""
        return len(self._handed)

    @property
    def started(self) -> bool:
        """Whether the handler of any delivered message may be running."""
        return any(entry.started for entry in self._handed.values())

    def held(self, position: int, hand: int) -> Entry[Content] | None:
        """Return the message at `position`, or None if `hand` is not the number of its current delivery."""
        entry = self._handed.get(position)
        return entry if entry is not None and entry.hand == hand else None

    def begin(self, entry: Entry[Content]) -> None:
        """Remember that the handler of a message starts, and let a subclass store it (`note`)."""
        entry.begun = True
        self.note(entry)

    def finish(self, entry: Entry[Content]) -> None:
        """Remove a message from the window, because it was handled and its effect is durable."""
        self._unhand(entry)
        self.forget(entry)

    def retry(self, entry: Entry[Content], *, due: float, apart: bool, counts: bool) -> None:
        """Take back a message whose attempt failed, and deliver it again later.

        Later messages of its key come back too, and wait for it.  If `apart` is True, they go on without it.
        due: when it may be delivered again, in monotonic seconds.  counts: whether the attempt counts as a failure.
        """
        self._unhand(entry)
        entry.failures += counts
        entry.due, entry.apart = due, entry.apart or apart
        entry.begun = entry.redelivered = False
        self._back(entry, self._behind(entry))

    def release(self, entry: Entry[Content]) -> None:
        """Take back a message that was not handled, and the later messages of its key that no handler works on."""
        # A handler may work on one if this message was given up, but could not be stored as a dead letter
        self._unhand(entry)
        self._back(entry, self._behind(entry, started=False))

    def release_all(self) -> None:
        """Take back all delivered messages.  Call this only when no handler works on any of them."""
        for entry in list(self._handed.values()):
            if entry.hand:  # otherwise it came back with an earlier message
                self.release(entry)

    def expire(self, now: float) -> Sequence[Entry[Content]]:
        """Take back the messages whose lease ended, and the later messages of their keys.  Return all of them (C2)."""
        lost: list[Entry[Content]] = []
        for entry in [entry for entry in self._handed.values() if entry.until <= now]:
            if entry.hand:  # otherwise it came back with an earlier message
                self._unhand(entry)
                lost += (entry, *self._behind(entry))
        for entry in lost:
            entry.crashes += entry.begun
            entry.redelivered = True
            self._back(entry, ())
        return lost

    def _unhand(self, entry: Entry[Content]) -> None:
        self.version += 1
        entry.hand, entry.started = 0, False
        del self._handed[entry.position]
        if self._holds and entry.key is not None and (hold := self._holds.get(entry.key)) is not None:
            hold.out -= 1

    def _behind(self, entry: Entry[Content], *, started: bool = True) -> Sequence[Entry[Content]]:
        """End the deliveries of later messages of the same key, and return these messages.

        started: also of those on which a handler may be working.
        """
        if entry.key is None:
            return ()
        later = (other for other in self._handed.values() if other.key == entry.key and entry < other)
        behind = [other for other in later if started or not other.started]
        for other in behind:
            self._unhand(other)
        return behind

    def _back(self, entry: Entry[Content], behind: Sequence[Entry[Content]]) -> None:
        for one in (entry, *behind):
            one.begun = False
            self._keep(one)
            self.note(one)
            self._put_back(one)

    def _put_back(self, entry: Entry[Content]) -> None:
        if entry.key is None:
            heapq.heappush(self._alone, (entry.due, entry.position, entry))
            return
        hold = self._holds.get(entry.key)
        if hold is None:
            out = sum(other.key == entry.key for other in self._handed.values())
            hold = self._holds[entry.key] = _Hold(out)
        insort(hold.entries, entry)

    def _keep(self, entry: Entry[Content]) -> None:
        self._kept += 1
        self._kept_bytes += entry.size
