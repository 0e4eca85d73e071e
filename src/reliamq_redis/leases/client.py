"""Grants, renews and completes the leases of effects and locks. Each lease is a hash with a TTL.

Scripts change a lease atomically, so two workers never both acquire it. The server's clock generates fencing tokens and
decides when a lease expires, so the clock skew between servers must be a small fraction of the lease.

A failover to a lagging replica can lose a lease. A second worker may then acquire it with a higher fencing token, and
both hold it until the first one fails to renew. `docs/brokers/redis.md` explains how to prevent that.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

from reliamq.spi import BrokerUnavailable, Durability, StoreUnavailable
from reliamq_redis.scripts import script
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.connections import Connection, RequestInDoubt, describe_replication
from reliamq_redis.wire.errors import CLIENT_ERRORS, error_text, explain_error
from reliamq_redis.wire.pool import WritePool

__all__ = ["BUSY", "DONE", "GRANTED", "LeaseClient"]

GRANT = script("grant")
RENEW = script("renew")
COMPLETE = script("complete")

GRANTED = b"granted"
BUSY = b"busy"
DONE = b"done"

MIN_REPLICATION_WAIT = timedelta(seconds=1)
MAX_KEYS_IN_DOUBT = 10_000
MAX_REQUESTS_IN_DOUBT_PER_KEY = 16
MAX_CONNECTIONS = 64
"""The limit for requests that wait for replication. Renewals, which do not, have a separate limit of the same size."""


class NotDurable(Exception):
    """A lease was changed, but the change did not reach the required durability."""


class LeaseClient:
    """Runs the lease scripts.

    Each method takes the key of a lease. If it raises `StoreUnavailable`, the lease may still have been changed.
    A lease's key is kept for `remember` after the lease expires.
    """

    def __init__(
        self, settings: RedisSettings, pool: WritePool, durability: Durability, *, remember: timedelta
    ) -> None:
        self._settings = settings
        self._pool = pool
        self._replicas = settings.waits_for(durability)
        self._remember = _milliseconds(remember)

        self._durable_slots = asyncio.Semaphore(MAX_CONNECTIONS)
        self._renewal_slots = asyncio.Semaphore(MAX_CONNECTIONS)

        self._client_id = secrets.token_hex(4)
        self._request_numbers = itertools.count()
        self._in_doubt: dict[str, tuple[str, ...]] = {}  # ids of grant requests without a reply, by key

    @asynccontextmanager
    async def _connection(self, key: str, *, renewal: bool = False) -> AsyncIterator[Connection]:
        """Lend a connection to a key's primary, and turn errors in the block into `StoreUnavailable`.

        A `renewal` does not queue behind requests that wait for replication.
        """
        async with self._renewal_slots if renewal else self._durable_slots:
            try:
                address = await self._pool.servers.primary_for(key)
                async with self._pool.lend(address, self._replicas) as connection:
                    yield connection
            except (*CLIENT_ERRORS, BrokerUnavailable, RequestInDoubt, NotDurable) as error:
                self._pool.servers.invalidate()
                detail = error.detail if isinstance(error, BrokerUnavailable) else explain_error(self._settings, error)
                raise StoreUnavailable(self._settings.url, detail) from error

    async def _wait_until_durable(self, connection: Connection, seconds: float = math.inf) -> None:
        """Wait up to `seconds` for the connection's last write. Raises `NotDurable` or `RequestInDoubt`."""
        if self._replicas is None:
            return

        acked = await connection.wait(self._replicas, min(seconds, self._settings.request_timeout_seconds))
        if isinstance(acked, Exception):
            raise NotDurable(f"not stored durably: {error_text(acked)}") from acked
        if acked < self._replicas:
            raise NotDurable(f"not stored durably: {describe_replication(acked, self._replicas)}")

    async def grant(self, key: str, lease: timedelta) -> tuple[bytes, Any]:
        """Try to acquire a lease.

        Returns:
            `GRANTED` and the fencing token, `BUSY` and the milliseconds left on another caller's lease, or `DONE` and
            the result of the effect.
        """
        request_id = f"{self._client_id}/{next(self._request_numbers)}"
        in_doubt = self._in_doubt.get(key, ())
        try:
            reply = await self._grant(key, lease, request_id, *in_doubt)
        except BaseException:  # the lease may have been granted; the next call takes it over, or it expires
            self._record_in_doubt(key, request_id)
            raise

        self._in_doubt.pop(key, None)
        return reply

    async def _grant(self, key: str, lease: timedelta, *request_ids: str) -> tuple[bytes, Any]:
        async with self._connection(key) as connection:
            status, value = await connection.run_once(GRANT, key, _milliseconds(lease), self._remember, *request_ids)
            if status == BUSY:
                return status, value

            try:
                # Waiting longer would leave less than half of the lease for the work
                await self._wait_until_durable(connection, max(MIN_REPLICATION_WAIT, lease / 2).total_seconds())
            except NotDurable:
                if status == GRANTED:  # release it, because a failover could grant it to a second caller
                    await connection.run_once(RENEW, key, value, 0, self._remember)
                raise
            return status, value

    def _record_in_doubt(self, key: str, request_id: str) -> None:
        """Remember a request without a reply, so that the next request can take over a lease granted to it."""
        self._in_doubt[key] = (*self._in_doubt.pop(key, ()), request_id)[-MAX_REQUESTS_IN_DOUBT_PER_KEY:]
        if len(self._in_doubt) > MAX_KEYS_IN_DOUBT:
            del self._in_doubt[next(iter(self._in_doubt))]

    async def renew(self, key: str, token: int, lease: timedelta) -> bool:
        """Make a lease expire `lease` from now. Zero releases it.

        Returns:
            False if a later lease was granted, or if the effect is done.
        """
        # No need to wait for replication: losing a renewal in a failover only shortens the lease
        async with self._connection(key, renewal=True) as connection:
            return bool(await connection.run_once(RENEW, key, token, _milliseconds(lease), self._remember))

    async def complete(self, key: str, token: int, result: bytes | None, keep: timedelta, *, again: bool) -> bool:
        """Mark an effect as done.

        Args:
            key: The key of the lease.
            token: The fencing token of the caller's lease.
            result: The result to store, if any.
            keep: How long the server keeps the record.
            again: Whether this repeats a call whose reply was lost. If that call succeeded, so does this one.

        Returns:
            False if a later lease was granted, or if the effect was already done.
        """
        results = () if result is None else (result,)
        async with self._connection(key) as connection:
            done = await connection.run_once(COMPLETE, key, token, _milliseconds(keep), int(again), *results)
            if done:
                await self._wait_until_durable(connection)
            return bool(done)


def _milliseconds(time: timedelta) -> int:
    return time // timedelta(milliseconds=1)
