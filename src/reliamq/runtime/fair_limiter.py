"""Shares a number of slots, such as connections or threads, fairly among the subscriptions of a worker.

A free slot goes to the waiting subscription that holds the fewest. That alone would still make a message wait for the
end of a slow handler, because a slot cannot be taken back. So some slots are withheld:

- Unless its handlers are quick right now, a subscription leaves a reserve for the first slots of other subscriptions.
- The last free slot is kept for a subscription that holds none, because quick handlers can turn slow at any time.
- Slow subscriptions do not take every slot, even if there are more of them than slots.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict, deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from math import inf

__all__ = ["FairLimiter", "Slot"]

QUICK_SECONDS = 0.5
"""A slot that is returned within this time is not worth a reserve, which would cost throughput."""
RECENT_SECONDS = 10.0
MAX_RESERVE = 5
"""The reserve is a third of the slots, up to this number."""


@dataclass(slots=True, eq=False)
class Slot:
    """One granted slot. `may_be_long` is True unless its subscription was quick when it was granted."""

    user: _User
    granted_at: float
    may_be_long: bool


@dataclass(slots=True, eq=False)
class _User:
    slots: list[Slot] = field(default_factory=list)  # oldest first
    waiters: deque[asyncio.Future[Slot]] = field(default_factory=deque)
    long_slots: int = 0
    last_grant: int = 0
    quick_at: float = -inf
    slow_until: float = -inf

    def is_quick(self, now: float) -> bool:
        since = min(self.quick_at, self.slots[0].granted_at) if self.slots else self.quick_at
        return now - since < QUICK_SECONDS


class FairLimiter:
    """A semaphore that is fair among subscriptions, each of which has a key. It belongs to one event loop.

    Args:
        limit: The number of slots.
        subscriptions: How many subscriptions may use it, including those that have had no message yet.

    Attributes:
        capacity: The initial limit, which is also the highest.
        in_use: How many slots are held. It can exceed a limit that was just lowered.
        on_wait: Called whenever a task has to wait for a slot.
    """

    def __init__(self, limit: int, subscriptions: int) -> None:
        self.capacity = limit
        self.in_use = 0
        self.on_wait: Callable[[], None] | None = None
        self._limit = limit
        self._subscriptions = subscriptions
        self._grants = 0
        self._long_slots = 0
        self._long_users = 0

        self._users = defaultdict[Hashable, _User](_User)
        self._waiting: dict[_User, None] = {}  # an ordered set
        self._slow: set[_User] = set()
        self._held_by_slow = 0
        self._late: list[Callable[[], bool]] = []

    @property
    def limit(self) -> int:
        """The current number of slots, from 1 to `capacity`. Lowering it interrupts no holder."""
        return self._limit

    @limit.setter
    def limit(self, limit: int) -> None:
        self._limit = max(1, min(limit, self.capacity))
        self._serve(time.monotonic())

    @property
    def waiting(self) -> int:
        """How many tasks wait for a slot. They may do so while reserved slots are free."""
        return sum(len(user.waiters) for user in self._waiting)

    def try_acquire(self, key: Hashable) -> Slot | None:
        """Return a slot, or None if the subscription would have to wait."""
        user = self._users[key]
        now = time.monotonic()
        if self.in_use >= self._limit or user.waiters or not self._admits(user, now):
            return None
        return self._grant(user, now)

    async def acquire(self, key: Hashable, *, is_urgent: bool = False) -> Slot:
        """Wait for a slot, ahead of the subscription's other tasks if `is_urgent`. A cancelled call holds none."""
        user = self._users[key]
        granted: asyncio.Future[Slot] = asyncio.get_running_loop().create_future()
        user.waiters.insert(0 if is_urgent else len(user.waiters), granted)
        self._waiting[user] = None
        self._serve(time.monotonic())
        if self.on_wait is not None and not granted.done():
            self.on_wait()

        try:
            return await granted
        except asyncio.CancelledError:
            if granted.done() and not granted.cancelled():
                self.release(granted.result(), was_used=False)
            elif granted in user.waiters:
                self._dequeue(user, granted)
            raise

    def release(self, slot: Slot, *, was_used: bool = True) -> None:
        """Return a slot. Unless a handler has run in it (`was_used`), it is no evidence that handlers are quick."""
        user = slot.user
        now = time.monotonic()
        user.slots.remove(slot)
        self.in_use -= 1
        self._held_by_slow -= user in self._slow

        if slot.may_be_long:
            user.long_slots -= 1
            self._long_slots -= 1
            self._long_users -= not user.long_slots

        if was_used:
            self._record_duration(user, now - slot.granted_at, now)
        self._serve(now)

    def add_late(self, is_running: Callable[[], bool]) -> None:
        """Count a thread that has outlived its slot. It may hang, so it withholds no subscription's first slot."""
        self._count_late()
        self._late.append(is_running)

    def _count_late(self) -> int:
        self._late = [is_running for is_running in self._late if is_running()]
        return len(self._late)

    def _record_duration(self, user: _User, seconds: float, now: float) -> None:
        if seconds >= QUICK_SECONDS:
            user.quick_at = -inf
            user.slow_until = now + min(seconds, RECENT_SECONDS)  # quick messages among slow ones prove nothing
            if user not in self._slow:
                self._slow.add(user)
                self._held_by_slow += len(user.slots)
        elif now >= user.slow_until:
            user.quick_at = now
            if user in self._slow:
                self._slow.remove(user)
                self._held_by_slow -= len(user.slots)

    def _admits(self, user: _User, now: float) -> bool:
        """Return whether a user may take a slot, given that one is free."""
        if self._subscriptions == 1:
            return True
        if not user.slots:
            must_leave_one = user in self._slow and len(self._slow) < self._subscriptions
            return not must_leave_one or self._held_by_slow < max(1, self._limit - 1)

        usable = self._limit - self._count_late() if self._late else self._limit
        if self.in_use >= usable - 1:
            return False
        if user.is_quick(now):
            return True

        # The slots of quick users count as part of the reserve, or a backlog of theirs would starve the slow users
        others = self._subscriptions - self._long_users - (not user.long_slots)
        return self._long_slots < usable - min(others, MAX_RESERVE, max(1, self._limit // 3))

    def _grant(self, user: _User, now: float) -> Slot:
        slot = Slot(user, now, not user.is_quick(now))
        user.slots.append(slot)
        self.in_use += 1
        self._held_by_slow += user in self._slow
        self._grants += 1
        user.last_grant = self._grants

        if slot.may_be_long:
            self._long_users += not user.long_slots
            self._long_slots += 1
            user.long_slots += 1
        return slot

    def _serve(self, now: float) -> None:
        while self._waiting and self.in_use < self._limit:
            for user in sorted(self._waiting, key=_priority):
                if self._admits(user, now):
                    break
            else:
                return

            granted = user.waiters[0]
            self._dequeue(user, granted)
            if not granted.cancelled():
                granted.set_result(self._grant(user, now))

    def _dequeue(self, user: _User, granted: asyncio.Future[Slot]) -> None:
        user.waiters.remove(granted)
        if not user.waiters:
            del self._waiting[user]


def _priority(user: _User) -> tuple[int, int]:
    return len(user.slots), user.last_grant
