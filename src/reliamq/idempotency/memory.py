"""Stores leases in memory, for tests and single-process applications.

The leases are lost when the process exits, and other processes cannot see them.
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
    """Stores the leases and completion records of effects in memory.

    Args:
        remember: How long an incomplete effect is kept after its lease expires. It must be at least
            `worker.processed_window`, because fencing tokens must increase while a message can be redelivered (I5).
        clock: Returns monotonic seconds.
    """

    # Each call is atomic, because no method awaits

    def __init__(
        self, *, remember: timedelta = timedelta(days=14), clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._clock = clock
        self._remember = remember.total_seconds()
        self._entries: dict[ProcessedId, _Entry] = {}
        self._expiring: list[tuple[float, int, ProcessedId]] = []  # a heap; the counter breaks ties
        self._counter = itertools.count()

    async def acquire(self, identity: ProcessedId, *, lease: timedelta) -> LeaseGrant | LeaseState:
        """See `reliamq.spi.IdempotencyStore.acquire`."""
        now = self._clock()
        entry = self._entries.get(identity)
        if entry is None:
            entry = _Entry()
            self._entries[identity] = entry
            self._schedule_expiry(identity, now + lease.total_seconds() + self._remember)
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
        if entry is None:  # a repeated call with the same grant returns True too
            entry = self._entries.get(grant.identity)
            return entry is not None and entry.token == grant.token

        entry.done = True
        entry.result = result
        entry.expires_at = self._clock() + keep.total_seconds()
        self._schedule_expiry(grant.identity, entry.expires_at)
        return True

    async def abandon(self, grant: LeaseGrant) -> None:
        """See `reliamq.spi.IdempotencyStore.abandon`."""
        entry = self._held(grant)
        if entry is not None:
            entry.until = 0.0

    async def clean(self, *, limit: int) -> int:
        """See `reliamq.spi.IdempotencyStore.clean`."""
        now = self._clock()
        removed = 0

        while removed < limit and self._expiring and self._expiring[0][0] <= now:
            _, _, identity = heapq.heappop(self._expiring)
            entry = self._entries.get(identity)
            if entry is None:
                continue
            if entry.expires_at > now:  # renewed or completed since this expiry was scheduled
                self._schedule_expiry(identity, entry.expires_at)
                continue
            del self._entries[identity]
            removed += 1
        return removed

    def _schedule_expiry(self, identity: ProcessedId, at: float) -> None:
        heapq.heappush(self._expiring, (at, next(self._counter), identity))

    def _held(self, grant: LeaseGrant) -> _Entry | None:
        """Return the entry of a grant, or None if the effect is complete or another worker has acquired the lease."""
        entry = self._entries.get(grant.identity)  # an expired lease still counts until another worker acquires it
        return entry if entry is not None and entry.token == grant.token and not entry.done else None
