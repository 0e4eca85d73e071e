"""Keeps the deliveries that wait for a lane, in order within each key.

A lane takes one message of a key at a time, so the messages of a key run one after another, and a slow message delays
only its own key (C3).  Each call is atomic, because no function here awaits.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Sequence

from reliamq.consuming.held import Held

__all__ = ["Backlog"]


class _Line:
    """The deliveries of one key that wait for a lane."""

    __slots__ = ("queue", "since")

    def __init__(self) -> None:
        self.queue: deque[Held] = deque()
        self.since: float | None = None  # when the running message of the key started


def _offer_line(line: _Line, admit: Callable[[Held], bool]) -> None:
    while line.queue and admit(line.queue[0]):
        line.queue.popleft()


class Backlog:
    """Keeps the deliveries that a member of a group has received and that no lane has taken."""

    def __init__(self) -> None:
        self._ready: deque[_Line | Held] = deque()
        self._lines: dict[bytes, _Line] = {}
        self._taken_back: set[bytes] = set()

    def expect(self) -> None:
        """Accept the keys that :meth:`take_back` blocked.  Call this once their messages are back at the broker."""
        self._taken_back.clear()

    def refuses(self, held: Held) -> bool:
        """Return whether a delivery must go back to the broker, as an earlier message of its key did."""
        # The call of ``receive`` that ran at that time may still bring such deliveries
        return bool(self._taken_back) and held.delivery.message.key in self._taken_back

    def add(self, held: Held) -> bool:
        """Queue a delivery, and return whether a lane may take it at once."""
        key = held.delivery.message.key
        if key is None:
            self._ready.append(held)
            return True
        line = self._lines.get(key)
        if line is not None:
            line.queue.append(held)
            return False
        line = self._lines[key] = _Line()
        line.queue.append(held)
        self._ready.append(line)
        return True

    def take(self, now: float) -> Held | None:
        """Remove and return the next delivery that may run now, or None.  now: in monotonic seconds."""
        if not self._ready:
            return None
        entry = self._ready.popleft()
        if isinstance(entry, Held):
            return entry
        entry.since = now
        return entry.queue.popleft()

    def offer(self, admit: Callable[[Held], bool], keys: Collection[bytes | None], now: float) -> None:
        """Remove the deliveries that may run next, if ``admit`` takes them into a batch.

        keys: those that the batch has already, so that their next deliveries may follow.  now: as for :meth:`take`.
        """
        for line in [self._lines[key] for key in keys if key is not None]:
            _offer_line(line, admit)
        others = deque[_Line | Held]()
        for entry in self._ready:
            if not admit(entry if isinstance(entry, Held) else entry.queue[0]):
                others.append(entry)
            elif not isinstance(entry, Held):
                entry.since = now
                entry.queue.popleft()
                _offer_line(entry, admit)
        self._ready = others

    def put_back(self, taken: Sequence[Held]) -> None:
        """Let the deliveries of a batch run next, and singly.  Call :meth:`finish` for each of their keys then."""
        for held in reversed(taken):
            key, held.singly = held.delivery.message.key, True
            (self._ready if key is None else self._lines[key].queue).appendleft(held)

    def finish(self, key: bytes | None) -> None:
        """Note that a message of this key has run, so that the next one may run."""
        if key is None:
            return
        line = self._lines[key]
        line.since = None
        if line.queue:
            self._ready.append(line)
        else:
            del self._lines[key]

    def take_back(self, key: bytes | None) -> list[Held]:
        """Remove and return the waiting deliveries of a key, and refuse its later ones until :meth:`expect`."""
        if key is None:
            return []
        # Later messages of the key that stay here, or still come, would overtake those that go back to the broker
        self._taken_back.add(key)
        waiting = list(self._lines[key].queue)
        self._lines[key].queue.clear()
        return waiting

    def take_behind_stuck(self, *, before: float) -> list[Held]:
        """Remove and return the deliveries that wait for a message of their key which has run for too long.

        before: the latest start of such a message, in monotonic seconds.
        """
        stuck = [key for key, line in self._lines.items() if line.since is not None and line.since <= before]
        return [held for key in stuck if self._lines[key].queue for held in self.take_back(key)]

    def clear(self) -> list[Held]:
        """Remove and return all waiting deliveries."""
        waiting = [entry for entry in self._ready if isinstance(entry, Held)]
        self._ready.clear()
        for line in self._lines.values():
            waiting += line.queue
            line.queue.clear()
        self._lines = {key: line for key, line in self._lines.items() if line.since is not None}
        return waiting
