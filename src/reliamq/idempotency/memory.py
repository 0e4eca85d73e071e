"""Keeps leases in the memory of one process, for tests and for applications with a single process.

The leases are lost when the process ends, and other processes do not know them.
"""

from __future__ import annotations

import heapq
import itertools
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta

from reliamq.spi import LeaseGrant, LeaseState, ProcessedId

__all__ = ["MemoryLeaseStore"]


@dataclass(slots=True)
class _Entry:
    token: int = 0
    until: float = 0.0
    done: bool = False
    result: bytes | None = None
    expires_at: float = 0.0


class MemoryLeaseStore:
    """Keeps the leases of effects, and the marks that they are done, in memory.

    remember: how long an unfinished effect is kept after its lease ends.  clock: returns seconds that never decrease.
    """

    # Each call is atomic, because no method awaits

    def __init__(
        self, *, remember: timedelta = timedelta(days=14), clock: Callable[[], float] = time.monotonic
    ) -> None:
        # At least `worker.processed_window`: an effect's tokens must grow while its message can come again (I5)
        self._clock, self._remember = clock, remember.total_seconds()
        self._entries: dict[ProcessedId, _Entry] = {}
        self._expiring: list[tuple[float, int, ProcessedId]] = []  # a heap; the number decides between equal times
        self._numbers = itertools.count()

    async def acquire(self, identity: ProcessedId, *, lease: timedelta) -> LeaseGrant | LeaseState:
        """See `reliamq.spi.IdempotencyStore.acquire`."""
        now = self._clock()
        entry = self._entries.get(identity)
        if entry is None:
            entry = self._entries[identity] = _Entry()
            self._expire(identity, now + lease.total_seconds() + self._remember)
        elif entry.done:
            return LeaseState(done=True, result=entry.result)
        elif entry.until > now:
            return LeaseState(done=False, busy_seconds=entry.until - now)
        seconds = lease.total_seconds()
        entry.token += 1
        entry.until = now + seconds
        entry.expires_at = entry.until + self._remember
        return LeaseGrant(identity, entry.token, seconds)

    async def extend(self, grant: LeaseGrant, *, lease: timedelta) -> bool:
        """See `reliamq.spi.IdempotencyStore.extend`."""
        entry = self._held(grant)
        if entry is None:
            return False
        entry.until = self._clock() + lease.total_seconds()
        entry.expires_at = entry.until + self._remember
        return True

    async def complete(self, grant: LeaseGrant, *, result: bytes | None, keep: timedelta) -> bool:
        """See `reliamq.spi.IdempotencyStore.complete`."""
        entry = self._held(grant)
        if entry is None:  # a second call with the same grant returns True too
            entry = self._entries.get(grant.identity)
            return entry is not None and entry.token == grant.token
        entry.done, entry.result = True, result
        entry.expires_at = self._clock() + keep.total_seconds()
        self._expire(grant.identity, entry.expires_at)
        return True

    async def abandon(self, grant: LeaseGrant) -> None:
        """See `reliamq.spi.IdempotencyStore.abandon`."""
        entry = self._held(grant)
        if entry is not None:
            entry.until = 0.0

    async def clean(self, *, limit: int) -> int:
        """See `reliamq.spi.IdempotencyStore.clean`."""
        now, removed = self._clock(), 0
        while removed < limit and self._expiring and self._expiring[0][0] <= now:
            _, _, identity = heapq.heappop(self._expiring)
            entry = self._entries.get(identity)
            if entry is None:
                continue
            if entry.expires_at > now:  # the lease was renewed, or the effect completed, since this was noted
                self._expire(identity, entry.expires_at)
                continue
            del self._entries[identity]
            removed += 1
        return removed

    def _expire(self, identity: ProcessedId, at: float) -> None:
        heapq.heappush(self._expiring, (at, next(self._numbers), identity))

    def _held(self, grant: LeaseGrant) -> _Entry | None:
        """Return what is kept about an effect, or None if it is done or another worker has taken the lease since."""
        entry = self._entries.get(grant.identity)  # its lease may have ended, if nobody else has taken it
        return entry if entry is not None and entry.token == grant.token and not entry.done else None
