"""Queues the deliveries that wait for a handler task, in order within each key.

Only one message of a key can be taken at a time, so the messages of a key run sequentially, and a slow message delays
only its own key (C3). Each call is atomic, because no function here awaits. Times are monotonic seconds.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Sequence
from math import inf

from reliamq.consuming.in_flight import InFlight

__all__ = ["KeyedQueue"]


class KeyedQueue:
    """The deliveries that a consumer has received, and that no handler task has taken yet."""

    def __init__(self) -> None:
        self._ready: deque[InFlight] = deque()  # the head of each key that is not running, and all without a key
        self._since: dict[bytes, float] = {}  # for each key, when its running message started; inf if it is ready
        self._behind = defaultdict[bytes, deque[InFlight]](deque)  # later messages of those keys; no deque is empty
        self._blocked_keys: set[bytes] = set()

    @property
    def ready(self) -> int:
        """How many deliveries could start now. Those behind an earlier message of their key are not counted."""
        return len(self._ready)

    def unblock_keys(self) -> None:
        """Accept the keys that `take_back` blocked. Call this once their messages are back at the broker."""
        self._blocked_keys.clear()

    def is_blocked(self, entry: InFlight) -> bool:
        """Return whether a delivery must go back to the broker, because an earlier message with its key did."""
        # A fetch that was already running at that time may still return such deliveries
        return entry.key in self._blocked_keys

    def add(self, entry: InFlight) -> bool:
        """Queue a delivery, and return whether it is ready to run."""
        key = entry.key
        if key is not None:
            if key in self._since:
                self._behind[key].append(entry)
                return False
            self._since[key] = inf
        self._ready.append(entry)
        return True

    def take(self, now: float) -> InFlight | None:
        """Remove and return the next delivery that is ready to run, or None."""
        if not self._ready:
            return None
        entry = self._ready.popleft()
        if entry.key is not None:
            self._since[entry.key] = now
        return entry

    def offer(self, admit: Callable[[InFlight], bool], keys: Collection[bytes | None], now: float) -> None:
        """Offer each delivery that may run next to a batch, and remove the ones that it accepts.

        Args:
            admit: Adds a delivery to the batch, or returns False.
            keys: The keys that the batch already has, whose later deliveries may follow.
            now: The current time.
        """
        for key in list(keys):
            self._offer_behind(key, admit)

        ready = self._ready
        self._ready = deque()
        for entry in ready:
            if not admit(entry):
                self._ready.append(entry)
            elif entry.key is not None:
                self._since[entry.key] = now
                self._offer_behind(entry.key, admit)

    def _offer_behind(self, key: bytes | None, admit: Callable[[InFlight], bool]) -> None:
        while key is not None and key in self._behind and admit(self._behind[key][0]):
            self._next_of(key)

    def _next_of(self, key: bytes) -> InFlight:
        queue = self._behind[key]
        if len(queue) == 1:
            del self._behind[key]
        return queue.popleft()

    def put_back(self, taken: Sequence[InFlight]) -> None:
        """Requeue the deliveries of a failed batch at the front. Then call `finish` for each of their keys."""
        for entry in reversed(taken):
            entry.batch_failed = True
            (self._ready if entry.key is None else self._behind[entry.key]).appendleft(entry)

    def finish(self, key: bytes | None) -> None:
        """Record that the running message of a key has ended, so that the next one becomes ready."""
        if key is None:
            return
        if key in self._behind:
            self._since[key] = inf
            self._ready.append(self._next_of(key))
        else:
            del self._since[key]

    def take_back(self, key: bytes | None) -> list[InFlight]:
        """Remove and return the deliveries behind a key's running message, and block the key until `unblock_keys`."""
        if key is None:
            return []

        # Later messages that stayed here, or arrived afterwards, would overtake the ones that go back to the broker
        self._blocked_keys.add(key)
        return list(self._behind.pop(key, ()))

    def take_behind_stuck(self, *, before: float) -> list[InFlight]:
        """Remove and return the deliveries behind any running message that started no later than `before`."""
        stuck = [key for key in self._behind if self._since[key] <= before]
        return [entry for key in stuck for entry in self.take_back(key)]

    def take_ready(self) -> list[InFlight]:
        """Remove and return the deliveries that could start now, each followed by the later ones of its key."""
        taken: list[InFlight] = []
        while self._ready:
            entry = self._ready.popleft()
            taken += (entry, *self.take_back(entry.key))
            self.finish(entry.key)
        return taken

    def clear(self) -> list[InFlight]:
        """Remove and return all waiting deliveries."""
        waiting = [*self._ready, *(entry for queue in self._behind.values() for entry in queue)]
        self._ready.clear()
        self._behind.clear()
        self._since = {key: since for key, since in self._since.items() if since != inf}
        return waiting
