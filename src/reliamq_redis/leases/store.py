"""The lease store for effects outside a database (I3)."""

from __future__ import annotations

from datetime import timedelta

from reliamq.spi import LeaseGrant, LeaseState, ProcessedId
from reliamq_redis.catalog.names import lease_of
from reliamq_redis.leases.client import BUSY, DONE, LeaseClient

__all__ = ["RedisLeaseStore"]

MAX_IN_DOUBT = 10_000


class RedisLeaseStore:
    """A `reliamq.spi.IdempotencyStore` on Redis or Valkey. Requests raise `StoreUnavailable` if they fail."""

    def __init__(self, client: LeaseClient) -> None:
        self._client = client
        self._in_doubt: dict[LeaseGrant, None] = {}

    async def acquire(self, identity: ProcessedId, *, lease: timedelta) -> LeaseGrant | LeaseState:
        """See `reliamq.spi.IdempotencyStore.acquire`."""
        status, value = await self._client.grant(lease_of(identity), lease)
        if status == DONE:
            return LeaseState(done=True, result=value)
        if status == BUSY:
            return LeaseState(done=False, busy_seconds=value / 1000)
        return LeaseGrant(identity, int(value), lease.total_seconds())

    async def extend(self, grant: LeaseGrant, *, lease: timedelta) -> bool:
        """See `reliamq.spi.IdempotencyStore.extend`."""
        return await self._client.renew(lease_of(grant.identity), grant.token, lease)

    async def complete(self, grant: LeaseGrant, *, result: bytes | None, keep: timedelta) -> bool:
        """See `reliamq.spi.IdempotencyStore.complete`. After `StoreUnavailable`, call it again."""
        # A failed or cancelled call may have been applied, in which case repeating it must return True
        again = grant in self._in_doubt
        self._record_in_doubt(grant)

        done = await self._client.complete(lease_of(grant.identity), grant.token, result, keep, again=again)
        self._in_doubt.pop(grant, None)
        return done

    def _record_in_doubt(self, grant: LeaseGrant) -> None:
        self._in_doubt[grant] = None
        if len(self._in_doubt) > MAX_IN_DOUBT:
            del self._in_doubt[next(iter(self._in_doubt))]

    async def abandon(self, grant: LeaseGrant) -> None:
        """See `reliamq.spi.IdempotencyStore.abandon`. After `StoreUnavailable`, the lease simply expires."""
        await self._client.renew(lease_of(grant.identity), grant.token, timedelta())

    async def clean(self, *, limit: int) -> int:
        """Return 0, because old leases expire through their TTL."""
        del limit
        return 0
