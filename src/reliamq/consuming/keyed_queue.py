"""Keeps the deliveries that wait for a lane, in order within each key.

A lane takes one message of a key at a time, so the messages of a key run one after another, and a slow message delays
only its own key (C3).  Each call is atomic, because no function here awaits.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Sequence
from math import inf

from reliamq.consuming.in_flight import InFlight

__all__ = ["KeyedQueue"]


class KeyedQueue:
    """Keeps the deliveries that a member of a group has received and that no lane has taken."""

    def __init__(self) -> None:
        self._ready: deque[InFlight] = deque()  # the next of each key that does not run, and all without a key
        self._since: dict[bytes, float] = {}  # for each key here, when its message began to run; inf: it is ready
        self._behind = defaultdict[bytes, deque[InFlight]](deque)  # later messages of those keys; no queue is empty
        self._taken_back: set[bytes] = set()

    @property
    def ready(self) -> int:
        """How many deliveries could start now. Those behind an earlier message of their key are not counted."""
        return len(self._ready)

    def expect(self) -> None:
        """Accept the keys that `take_back` blocked.  Call this once their messages are back at the broker."""
        self._taken_back.clear()

    def refuses(self, held: InFlight) -> bool:
        """Return whether a delivery must go back to the broker, as an earlier message of its key did."""
        # The call of `receive` that ran at that time may still bring such deliveries
        return held.key in self._taken_back

    def add(self, held: InFlight) -> bool:
        """Queue a delivery, and return whether a lane may take it at once."""
        key = held.key
        if key is not None:
            if key in self._since:
                self._behind[key].append(held)
                return False
            self._since[key] = inf
        self._ready.append(held)
        return True

    def take(self, now: float) -> InFlight | None:
        """Remove and return the next delivery that may run now, or None.  now: in monotonic seconds."""
        if not self._ready:
            return None
        held = self._ready.popleft()
        if held.key is not None:
            self._since[held.key] = now
        return held

    def offer(self, admit: Callable[[InFlight], bool], keys: Collection[bytes | None], now: float) -> None:
        """Remove the deliveries that may run next, if `admit` takes them into a batch.

        keys: those that the batch has already, so that their next deliveries may follow.  now: as for `take`.
        """
        for key in list(keys):
            self._offer_behind(key, admit)
        ready, self._ready = self._ready, deque()
        for held in ready:
            if not admit(held):
                self._ready.append(held)
            elif held.key is not None:
                self._since[held.key] = now
                self._offer_behind(held.key, admit)

    def _offer_behind(self, key: bytes | None, admit: Callable[[InFlight], bool]) -> None:
        while key is not None and key in self._behind and admit(self._behind[key][0]):
            self._next_of(key)

    def _next_of(self, key: bytes) -> InFlight:
        queue = self._behind[key]
        if len(queue) == 1:
            del self._behind[key]
        return queue.popleft()

    def put_back(self, taken: Sequence[InFlight]) -> None:
        """Let the deliveries of a batch run next, and singly.  Call `finish` for each of their keys then."""
        for held in reversed(taken):
            held.singly = True
            (self._ready if held.key is None else self._behind[held.key]).appendleft(held)

    def finish(self, key: bytes | None) -> None:
        """Note that a message of this key has run, so that the next one may run."""
        if key is None:
            return
        if key in self._behind:
            self._since[key] = inf
            self._ready.append(self._next_of(key))
        else:
            del self._since[key]

    def take_back(self, key: bytes | None) -> list[InFlight]:
        """Remove and return what waits behind the running message of a key, and refuse more until `expect`."""
        if key is None:
            return []
        # Later messages of the key that stay here, or still come, would overtake those that go back to the broker
        self._taken_back.add(key)
        return list(self._behind.pop(key, ()))

    def take_behind_stuck(self, *, before: float) -> list[InFlight]:
        """Remove and return the deliveries that wait for a message of their key which has run for too long.

        before: the latest start of such a message, in monotonic seconds.
        """
        stuck = [key for key in self._behind if self._since[key] <= before]
        return [held for key in stuck for held in self.take_back(key)]

    def take_ready(self) -> list[InFlight]:
        """Remove and return the deliveries that could start now, each followed by the later ones of its key."""
        taken: list[InFlight] = []
        while self._ready:
            held = self._ready.popleft()
            taken += (held, *self.take_back(held.key))
            self.finish(held.key)
        return taken

    def clear(self) -> list[InFlight]:
        """Remove and return all waiting deliveries."""
        waiting = [*self._ready, *(held for queue in self._behind.values() for held in queue)]
        self._ready.clear()
        self._behind.clear()
        self._since = {key: since for key, since in self._since.items() if since != inf}
        return waiting
