"""The store of leases for effects outside a database (I3)."""

from __future__ import annotations

from datetime import timedelta

from reliamq.spi import LeaseGrant, LeaseState, ProcessedId
from reliamq_redis.catalog.names import lease_of
from reliamq_redis.leases.steps import BUSY, DONE, LeaseSteps

__all__ = ["RedisLeaseStore"]

IN_DOUBT = 10_000


class RedisLeaseStore:
    """An `reliamq.spi.IdempotencyStore` on Redis or Valkey."""

    def __init__(self, steps: LeaseSteps) -> None:
        self._steps = steps
        self._in_doubt: dict[LeaseGrant, None] = {}

    async def acquire(self, identity: ProcessedId, *, lease: timedelta) -> LeaseGrant | LeaseState:
        """See `reliamq.spi.IdempotencyStore.acquire`.  Raises StoreUnavailable."""
        said, value = await self._steps.grant(lease_of(identity), lease)
        if said == DONE:
            return LeaseState(done=True, result=value)
        if said == BUSY:
            return LeaseState(done=False, busy_seconds=value / 1000)
        return LeaseGrant(identity, int(value), lease.total_seconds())

    async def extend(self, grant: LeaseGrant, *, lease: timedelta) -> bool:
        """See `reliamq.spi.IdempotencyStore.extend`.  Raises StoreUnavailable."""
        return await self._steps.renew(lease_of(grant.identity), grant.token, lease)

    async def complete(self, grant: LeaseGrant, *, result: bytes | None, keep: timedelta) -> bool:
        """See `reliamq.spi.IdempotencyStore.complete`.  Raises StoreUnavailable: then call it again."""
        # A call that failed or was cancelled may have completed the effect.  Then the same call again returns True
        again = grant in self._in_doubt
        self._doubt(grant)
        done = await self._steps.complete(lease_of(grant.identity), grant.token, result, keep, again=again)
        self._in_doubt.pop(grant, None)
        return done

    def _doubt(self, grant: LeaseGrant) -> None:
        """Remember that `complete` was called, so that the same call can return True after an error."""
        self._in_doubt[grant] = None
        if len(self._in_doubt) > IN_DOUBT:
            del self._in_doubt[next(iter(self._in_doubt))]

    async def abandon(self, grant: LeaseGrant) -> None:
        """See `reliamq.spi.IdempotencyStore.abandon`.  Raises StoreUnavailable: then the lease ends by itself."""
        await self._steps.renew(lease_of(grant.identity), grant.token, timedelta())

    async def clean(self, *, limit: int) -> int:
        """Remove nothing and return 0, because the server itself removes old leases."""
        del limit
        return 0
