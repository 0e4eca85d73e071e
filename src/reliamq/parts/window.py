"""Buffers the messages of one partition in memory, and decides which may be delivered next.

A partition ("share" in public names) is a subset of a group's keys that belongs to one consumer at a time, such as a
Kafka partition, a stream or a queue. The window delivers the messages of a key in order (C3), and keeps the attempt
counts of a message across redeliveries (C4). It does no I/O, and the caller supplies the time. The backend fetches
messages and persists the state.

A message is in one of three states:

- ready: not delivered since the backend fetched it.
- in flight (`handed`): delivered, but not settled.
- requeued (`back`): released, expired or waiting for a retry, or blocked behind such a message with the same key. A
  message without a key, or in a non-blocking retry, blocks no other.
"""

from __future__ import annotations

import heapq
from bisect import insort
from collections import deque
from collections.abc import Iterator, Sequence

from reliamq.runtime.read_ahead import Account

__all__ = ["Entry", "Room", "Window"]


class Entry[Content]:
    """An unacknowledged message of a partition. All times are in monotonic seconds.

    Attributes:
        position: Its position in the partition.
        size: Its size in bytes, for limits.
        content: The backend's representation of the message.
        hand: The number of the current delivery, or 0 if the message is not in flight.
        until: When the lease of the delivery expires.
        started: Whether its handler was allowed to start.
        begun: Whether the start of its handler is recorded on the broker.
        due: The earliest time of its next delivery.
        apart: Whether it is in a non-blocking retry, so that later messages with its key do not wait.
    """

    __slots__ = (
        "_key",
        "_started_at",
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
        self.position = position
        self._key = key
        self.size = size
        self.content = content
        self.failures = 0
        self.crashes = 0
        self.hand = 0
        self.started = False
        self._started_at = 0.0
        self.begun = False
        self.apart = False
        self.redelivered = False
        self.due = 0.0
        self.until = 0.0

    @property
    def key(self) -> bytes | None:
        """The ordering key, or None if the message has no key or is in a non-blocking retry."""
        return None if self.apart else self._key

    def __lt__(self, other: Entry[Content]) -> bool:
        return self.position < other.position


class _KeyQueue[Content]:
    """The requeued messages of one key, and the later messages that they block, in order of position.

    Attributes:
        in_flight: The number of unsettled deliveries of the key. The entries wait until it is 0.
    """

    __slots__ = ("entries", "in_flight")

    def __init__(self, in_flight: int) -> None:
        self.entries: list[Entry[Content]] = []
        self.in_flight = in_flight


class Room[Content]:
    """A batch of deliveries that is being filled, and its limits.

    Args:
        limit: The maximum number of messages.
        max_bytes: The remaining bytes. The first message always fits, whatever its size.
        until: When the leases of the deliveries expire, in monotonic seconds.
        hands: Yields a new number for each delivery.
    """

    __slots__ = ("hands", "limit", "max_bytes", "taken", "until")

    def __init__(self, limit: int, max_bytes: int, until: float, hands: Iterator[int]) -> None:
        self.limit = limit
        self.max_bytes = max_bytes
        self.until = until
        self.hands = hands
        self.taken: list[Entry[Content]] = []

    def admits(self, entry: Entry[Content]) -> bool:
        """Return whether one more message fits within the batch's count and size limits."""
        return not self.taken or (len(self.taken) < self.limit and entry.size <= self.max_bytes)

    def take(self, entry: Entry[Content]) -> None:
        """Add a message to the batch, and assign it a delivery number and a lease."""
        self.max_bytes -= entry.size
        self.taken.append(entry)
        entry.hand = next(self.hands)
        entry.until = self.until


class Window[Content]:
    """Holds the unacknowledged messages of one partition, and decides which to deliver next.

    A subclass can hold back deliveries (`may_go`, `may_be_new`), and is notified of the attempt state that it must
    persist (`note`, `forget`).

    Attributes:
        version: Increases whenever a delivery ends, so that a backend can check whether it has stored the latest state.
    """

    def __init__(self) -> None:
        self._ready: deque[Entry[Content]] = deque()
        self._handed: dict[int, Entry[Content]] = {}
        self._holds: dict[bytes, _KeyQueue[Content]] = {}
        self._alone: list[tuple[float, int, Entry[Content]]] = []
        # The number and the total size of the messages that are not in flight
        self._kept = 0
        self._kept_bytes = 0
        self._account: Account | None = None  # if a subclass sets one, it follows `_kept_bytes`
        self._revoked_at: float | None = None  # see `reliamq.parts._revocation`
        self.version = 0

    # --- hooks for subclasses --------------------------------------------------------------------------------------

    def may_go(self, entry: Entry[Content]) -> bool:
        """Return whether a message may be delivered now. If not, it waits, and may block the messages behind it."""
        return True

    def may_be_new(self, entry: Entry[Content]) -> bool:
        """Return whether a message may be delivered for the first time now. If not, all first deliveries wait."""
        return True

    def note(self, entry: Entry[Content]) -> None:
        """Called when a message's attempt counts or due time may have changed, so that a subclass can store them."""

    def forget(self, entry: Entry[Content]) -> None:
        """Called when a message is acknowledged, so that a subclass can delete its stored attempt state."""

    # --- contents --------------------------------------------------------------------------------------------------

    def add(self, entry: Entry[Content], *, waits: bool = False) -> None:
        """Add a message to the window.

        Args:
            entry: The message. Its position must be higher than that of every message added before.
            waits: If true, only this message waits until it is due, and later messages overtake it. This is allowed
                only if it has no key or is in a non-blocking retry.
        """
        self._count_buffered(entry)
        if waits:
            self._enqueue_waiting(entry)
        else:
            self._ready.append(entry)

    def entries(self) -> Iterator[Entry[Content]]:
        """Yield all messages of the window, in any order."""
        yield from self._ready
        yield from self._handed.values()
        yield from self.back()

    def back(self) -> Iterator[Entry[Content]]:
        """Yield the requeued messages, and the messages that they block, in any order."""
        for _, _, entry in self._alone:
            yield entry
        for hold in self._holds.values():
            yield from hold.entries

    def count_delayed(self, now: float) -> int:
        """Return how many messages wait for a retry that is not due yet, or behind such a message of their key."""
        alone = sum(due > now for due, _, _ in self._alone)
        in_order = sum(len(hold.entries) for hold in self._holds.values() if hold.entries and hold.entries[0].due > now)
        return alone + in_order

    @property
    def _is_out_of_memory(self) -> bool:
        """Whether only requeued messages are left, and the read-ahead budget has no room for others."""
        return not self._ready and self._account is not None and not self._account.room

    # --- delivering ------------------------------------------------------------------------------------------------

    def take(self, room: Room[Content], *, now: float) -> Sequence[Entry[Content]]:
        """Fill the batch `room` with the messages that may be delivered now, and return the whole batch."""
        self._take_unordered(room, now)
        for key in list(self._holds):
            self._take_requeued(key, room, now)
        self._take_ready(room, now)
        if self._account is not None:
            self._account.hold(self._kept_bytes)
            if not self._holds and not self._alone:
                self._account.exempt(0)
            elif not self._ready:
                self._account.exempt(self._kept_bytes)
        return room.taken

    def _deliver(self, entry: Entry[Content], room: Room[Content]) -> None:
        room.take(entry)
        self._handed[entry.position] = entry
        self._kept -= 1
        self._kept_bytes -= entry.size

    def _take_unordered(self, room: Room[Content], now: float) -> None:
        while self._alone and self._alone[0][0] <= now and self._can_deliver(self._alone[0][2], room):
            self._deliver(heapq.heappop(self._alone)[2], room)

    def _take_requeued(self, key: bytes, room: Room[Content], now: float) -> None:
        hold = self._holds[key]
        if hold.in_flight:  # a message with this key is in flight, and may be requeued
            return
        while hold.entries and hold.entries[0].due <= now and self._can_deliver(hold.entries[0], room):
            self._deliver(hold.entries.pop(0), room)
            hold.in_flight += 1
        if not hold.entries:
            del self._holds[key]

    def _take_ready(self, room: Room[Content], now: float) -> None:
        # This runs for every message, so `_can_deliver` and `_deliver` are inlined
        ready = self._ready
        taken = room.taken
        handed = self._handed
        hands = room.hands
        while ready and self.may_go(entry := ready[0]):
            if (taken and (len(taken) >= room.limit or entry.size > room.max_bytes)) or not self.may_be_new(entry):
                return

            ready.popleft()
            if entry.due > now or (self._holds and entry.key in self._holds):
                self._enqueue_waiting(entry)
                continue

            entry.hand = next(hands)
            entry.until = room.until
            handed[entry.position] = entry
            taken.append(entry)
            room.max_bytes -= entry.size
            self._kept -= 1
            self._kept_bytes -= entry.size

    def _can_deliver(self, entry: Entry[Content], room: Room[Content]) -> bool:
        return self.may_go(entry) and room.admits(entry)

    def next_due(self) -> float | None:
        """Return the monotonic time at which the next requeued message is due, or None if there is none."""
        # Messages that wait for another delivery of their key to end have no due time yet
        dues = [hold.entries[0].due for hold in self._holds.values() if hold.entries and not hold.in_flight]
        if self._alone:
            dues.append(self._alone[0][0])
        return min(dues, default=None)

    # --- in flight -------------------------------------------------------------------------------------------------

    @property
    def handed(self) -> int:
        """The number of unsettled deliveries."""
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
        """Record that the handler of a message is starting, and let a subclass persist that (`note`)."""
        entry.begun = True
        self.note(entry)

    def finish(self, entry: Entry[Content]) -> None:
        """Remove a message from the window, because it was handled and its effect is durable."""
        self._unhand(entry)
        self.forget(entry)

    def retry(self, entry: Entry[Content], *, due: float, apart: bool, counts: bool) -> None:
        """Requeue a message whose attempt has failed.

        Args:
            entry: The message.
            due: When it may be redelivered, in monotonic seconds.
            apart: Whether the retry is non-blocking. Otherwise the later messages with its key are requeued too, and
                wait for it.
            counts: Whether the attempt counts as a failure.
        """
        self._unhand(entry)
        entry.failures += counts
        entry.due = due
        entry.apart = entry.apart or apart
        entry.begun = False
        entry.redelivered = False
        self._requeue(entry, self._recall_later(entry))

    def release(self, entry: Entry[Content]) -> None:
        """Requeue an unhandled message, and the later messages with its key whose handlers have not started."""
        # A later handler may have started if this message was to be dead-lettered, but storing the dead letter failed
        self._unhand(entry)
        self._requeue(entry, self._recall_later(entry, started=False))

    def release_all(self) -> None:
        """Requeue all messages that are in flight. Call this only when none of their handlers is running."""
        for entry in list(self._handed.values()):
            if entry.hand:  # otherwise it was requeued with an earlier message
                self.release(entry)

    def expire(self, now: float) -> Sequence[Entry[Content]]:
        """Requeue and return the messages whose lease has expired, and the later messages with their keys (C2)."""
        lost: list[Entry[Content]] = []
        for entry in [entry for entry in self._handed.values() if entry.until <= now]:
            if entry.hand:  # otherwise it was requeued with an earlier message
                self._unhand(entry)
                lost += (entry, *self._recall_later(entry))

        for entry in lost:
            entry.crashes += entry.begun
            entry.redelivered = True
            self._requeue(entry, ())
        return lost

    def _unhand(self, entry: Entry[Content]) -> None:
        self.version += 1
        entry.hand = 0
        entry.started = False
        del self._handed[entry.position]
        if self._holds and entry.key is not None and (hold := self._holds.get(entry.key)) is not None:
            hold.in_flight -= 1

    def _recall_later(self, entry: Entry[Content], *, started: bool = True) -> Sequence[Entry[Content]]:
        """End the deliveries of the later messages with the same key, and return these messages.

        Args:
            entry: The earlier message.
            started: Whether to include messages whose handler may be running.
        """
        if entry.key is None:
            return ()

        later = (other for other in self._handed.values() if other.key == entry.key and entry < other)
        behind = [other for other in later if started or not other.started]
        for other in behind:
            self._unhand(other)
        return behind

    def _requeue(self, entry: Entry[Content], behind: Sequence[Entry[Content]]) -> None:
        for requeued in (entry, *behind):
            requeued.begun = False
            self._count_buffered(requeued)
            self.note(requeued)
            self._enqueue_waiting(requeued)

    def _enqueue_waiting(self, entry: Entry[Content]) -> None:
        if entry.key is None:
            heapq.heappush(self._alone, (entry.due, entry.position, entry))
            return

        hold = self._holds.get(entry.key)
        if hold is None:
            in_flight = sum(other.key == entry.key for other in self._handed.values())
            hold = _KeyQueue(in_flight)
            self._holds[entry.key] = hold
        insort(hold.entries, entry)

    def _count_buffered(self, entry: Entry[Content]) -> None:
        self._kept += 1
        self._kept_bytes += entry.size
        if self._account is not None:
            self._account.hold(self._kept_bytes)
