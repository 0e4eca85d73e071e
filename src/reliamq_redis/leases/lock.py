"""Named distributed locks (I4)."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from datetime import timedelta

from reliamq.parts.holding import held
from reliamq.spi import FencingToken
from reliamq_redis.catalog.names import lock_of
from reliamq_redis.leases.client import GRANTED, LeaseClient

__all__ = ["RedisLock"]


class RedisLock:
    """A `reliamq.spi.DistributedLock` on Redis or Valkey."""

    def __init__(self, client: LeaseClient) -> None:
        self._client = client

    def hold(self, name: str, *, lease: timedelta, wait: timedelta) -> AbstractAsyncContextManager[FencingToken]:
        """See `reliamq.spi.DistributedLock.hold`. Raises `StoreUnavailable` on entry."""
        return held(self, name, lease=lease.total_seconds(), wait=wait.total_seconds())

    async def take(self, name: str, lease: float) -> int | None:
        """See `reliamq.parts.holding.LockSteps`."""
        status, value = await self._client.grant(lock_of(name), timedelta(seconds=lease))
        return int(value) if status == GRANTED else None

    async def renew(self, token: FencingToken, lease: float) -> bool:
        """See `reliamq.parts.holding.LockSteps`."""
        return await self._client.renew(lock_of(token.name), token.value, timedelta(seconds=lease))

    async def give_back(self, token: FencingToken) -> None:
        """See `reliamq.parts.holding.LockSteps`."""
        await self._client.renew(lock_of(token.name), token.value, timedelta())
