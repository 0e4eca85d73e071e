"""Grants, renews and completes leases, for effects and for locks.  Each lease is a Redis hash that expires by itself.

One script at a time changes a lease, so that two workers never both get it.  The server makes its fencing token, and
the server's clock decides when it ends.  So the clocks of the servers must not differ by more than a small part of it.

A failover to a replica that lacks a lease forgets it.  Then a second worker may get the lease, with a larger fencing
token, and both have it until the first one fails to renew it.  `docs/redis.md` says how to prevent that.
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
from reliamq_redis.wire.errors import FAILURES, explained, said
from reliamq_redis.wire.pipe import Pipe, Pipes, Unfinished, in_words

__all__ = ["BUSY", "DONE", "GRANTED", "LeaseSteps"]

GRANT, RENEW, COMPLETE = script("grant"), script("renew"), script("complete")
GRANTED, BUSY, DONE = b"granted", b"busy", b"done"
LEAST_WAIT = timedelta(seconds=1)
LOST, LOST_OF_ONE = 10_000, 16
MOST = 64
"""Connections for callers that may wait for replicas, and as many for the others; more callers have to wait."""


class Unsafe(Exception):
    """Raised when a lease was changed, but the change is not stored as safely as `durability` asks for."""


class LeaseSteps:
    """Changes leases on the server.  remember: how long the server remembers a lease after its end.
    Each method takes the Redis key of a lease.  If one raises StoreUnavailable, the lease may have been changed.
    """

    def __init__(self, settings: RedisSettings, pipes: Pipes, durability: Durability, *, remember: timedelta) -> None:
        self._settings, self._pipes, self._replicas = settings, pipes, settings.waits_for(durability)
        self._free, self._free_for_prompt = asyncio.Semaphore(MOST), asyncio.Semaphore(MOST)
        self._remember = _milliseconds(remember)
        self._name, self._numbers = secrets.token_hex(4), itertools.count()
        self._lost: dict[str, tuple[str, ...]] = {}

    @asynccontextmanager
    async def _pipe(self, key: str, *, prompt: bool = False) -> AsyncIterator[Pipe]:
        """Lend a connection to the server that holds a key, for the `with` block.

        prompt: the caller will not wait for replicas, and need not queue behind callers that do.
        Raises StoreUnavailable, also for errors in the block.  Then the server may have stored what the block wrote.
        """
        async with self._free_for_prompt if prompt else self._free:
            try:
                address = await self._pipes.servers.holder(key)
                async with self._pipes.to(address, self._replicas) as pipe:
                    yield pipe
            except (*FAILURES, BrokerUnavailable, Unfinished, Unsafe) as error:
                self._pipes.servers.forget()
                detail = error.detail if isinstance(error, BrokerUnavailable) else explained(self._settings, error)
                raise StoreUnavailable(self._settings.url, detail) from error

    async def _be_safe(self, pipe: Pipe, seconds: float = math.inf) -> None:
        """Wait up to `seconds` until the pipe's last write is stored safely enough; else raise Unsafe, Unfinished."""
        if self._replicas is None:
            return
        reached = await pipe.wait(self._replicas, min(seconds, self._settings.request_timeout_seconds))
        if isinstance(reached, Exception):
            raise Unsafe(f"not kept safely: {said(reached)}") from reached
        if reached < self._replicas:
            raise Unsafe(f"not kept safely: {in_words(reached, self._replicas)}")

    async def grant(self, key: str, lease: timedelta) -> tuple[bytes, Any]:
        """Grant a lease.  Return GRANTED and the fencing token, or why not: BUSY and the milliseconds for which another
        caller has the lease, or DONE and the result of the effect.
        """
        claim, lost = f"{self._name}/{next(self._numbers)}", self._lost.get(key, ())
        try:
            answer = await self._grant(key, lease, claim, *lost)
        except BaseException:  # the lease may be granted; then the next call gets it, or it ends by itself
            self._note_lost(key, claim)
            raise
        self._lost.pop(key, None)
        return answer

    async def _grant(self, key: str, lease: timedelta, *claims: str) -> tuple[bytes, Any]:
        async with self._pipe(key) as pipe:
            said, value = await pipe.run_once(GRANT, key, _milliseconds(lease), self._remember, *claims)
            if said == BUSY:
                return said, value
            try:
                # A lease of which less than half is left is hardly worth having
                await self._be_safe(pipe, max(LEAST_WAIT, lease / 2).total_seconds())
            except Unsafe:
                if said == GRANTED:  # after a failover somebody else could get it, too
                    await pipe.run_once(RENEW, key, value, 0, self._remember)
                raise
            return said, value

    def _note_lost(self, key: str, claim: str) -> None:
        """Remember a request whose answer was lost.  If it got the lease, the next request may have the lease instead.
        claim: the name that `grant` gave to the lost request.
        """
        self._lost[key] = (*self._lost.pop(key, ()), claim)[-LOST_OF_ONE:]
        if len(self._lost) > LOST:
            del self._lost[next(iter(self._lost))]

    async def renew(self, key: str, token: int, lease: timedelta) -> bool:
        """Change the end of a lease to the time `lease` from now; zero gives the lease back.
        Return False if a later caller got the lease, or if the effect is done.
        """
        # This does not wait for replicas: a failover that forgets a renewal only shortens the lease
        async with self._pipe(key, prompt=True) as pipe:
            return bool(await pipe.run_once(RENEW, key, token, _milliseconds(lease), self._remember))

    async def complete(self, key: str, token: int, result: bytes | None, keep: timedelta, *, again: bool) -> bool:
        """Mark an effect as done.  Return False if a later caller got the lease, or if the effect was done before.

        token: the fencing token of the caller's lease.  keep: how long the server keeps the mark and the result.
        again: the answer to an earlier call was lost; if that call set the mark, this one returns True.
        """
        results = () if result is None else (result,)
        async with self._pipe(key) as pipe:
            done = await pipe.run_once(COMPLETE, key, token, _milliseconds(keep), int(again), *results)
            if done:
                await self._be_safe(pipe)
            return bool(done)


def _milliseconds(time: timedelta) -> int:
    return time // timedelta(milliseconds=1)
