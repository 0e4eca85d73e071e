"""Holds a lock while a `with` block runs, for every store that has the operations of `LockSteps` (I4).

The block is cancelled as soon as the lease of the lock may have ended.  No renewal reaches the store after the release.
"""

from __future__ import annotations

import logging
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Protocol

import anyio

from reliamq.spi.errors import LeaseLost
from reliamq.spi.stores import FencingToken

__all__ = ["LockSteps", "held"]

logger = logging.getLogger("reliamq.locks")
ASK_SECONDS = (0.01, 0.05)
"""The pause between two attempts to take a lock.  It is random, so that those who wait do not ask all at once."""


class LockSteps(Protocol):
    """The operations that a store of locks must offer.  Each operation must be atomic.

    Leases are in seconds.  An operation may raise any error when the store cannot be reached.
    """

    async def take(self, name: str, lease: float) -> int | None:
        """Take the lock.  Return its fencing token, larger than all before, or None if somebody else has the lock."""
        ...

    async def renew(self, token: FencingToken, lease: float) -> bool:
        """Renew the lease.  Return False if somebody else has the lock."""
        ...

    async def give_back(self, token: FencingToken) -> None:
        """Release the lock, unless somebody else has it."""
        ...


@asynccontextmanager
async def held(steps: LockSteps, name: str, *, lease: float, wait: float) -> AsyncIterator[FencingToken]:
    """Hold the lock `name` while the `with` block runs, as `reliamq.spi.DistributedLock.hold` promises.

    lease: after how many seconds without renewal the lock is free.  wait: how many seconds to wait for the lock.
    """
    token, ends = await _taken(steps, name, lease, wait)
    lost, failure = True, None
    try:
        async with anyio.create_task_group() as tasks:
            tasks.cancel_scope.deadline = ends
            tasks.start_soon(_keep, steps, token, lease, tasks.cancel_scope)
            try:
                yield token
            except Exception as error:  # raised below, without an exception group around it
                failure = error
            lost = tasks.cancel_scope.cancel_called
            tasks.cancel_scope.cancel()
    finally:
        await _give_back(steps, token, lease)
    if lost:
        raise LeaseLost("", name, "the lock's lease ran out and somebody else may hold it") from failure
    if failure is not None:
        raise failure


async def _taken(steps: LockSteps, name: str, lease: float, wait: float) -> tuple[FencingToken, float]:
    """Wait until the lock is free, and take it.  Return its token, and when its lease ends, in monotonic seconds.

    Raises TimeoutError if another owner has the lock for longer than `wait` seconds.
    Cancelled: a lock that was taken is free again when its lease ends.
    """
    deadline = anyio.current_time() + wait
    while True:
        began = anyio.current_time()  # before the request, so that the lease never ends earlier in the store
        token = await steps.take(name, lease)
        if token is not None:
            return FencingToken(name, token), began + lease
        if anyio.current_time() >= deadline:
            raise TimeoutError(f"lock '{name}' is held by another for longer than {wait:g} s")
        await anyio.sleep(random.uniform(*ASK_SECONDS))  # noqa: S311  # spreads load, no secret


async def _keep(steps: LockSteps, token: FencingToken, lease: float, block: anyio.CancelScope) -> None:
    """Renew the lease again and again.  Cancel `block` when the lease ends or somebody else has the lock."""
    while True:
        await anyio.sleep(lease / 3)
        began = anyio.current_time()
        try:
            with anyio.fail_after(lease, shield=True):  # a cancelled request could reach the store after the release
                kept = await steps.renew(token, lease)
        except Exception as error:  # the block runs on until the lease ends
            logger.warning("the lock '%s' cannot be renewed, trying again: %s", token.name, error)
            continue
        if not kept:
            block.cancel()
            return
        block.deadline = began + lease


async def _give_back(steps: LockSteps, token: FencingToken, lease: float) -> None:
    """Release the lock, even in a cancelled task.  lease: after how many seconds to give up."""
    try:
        with anyio.fail_after(lease, shield=True):
            await steps.give_back(token)
    except Exception as error:  # an error of the block matters more
        logger.warning("the lock '%s' cannot be given back and its lease will run out: %r", token.name, error)
