"""Implements a distributed lock on any store that provides the operations of `LockSteps` (I4).

The protected block is cancelled as soon as the lease may have expired. No renewal reaches the store after the release.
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
POLL_SECONDS = (0.01, 0.05)
"""The range of the delay between two attempts to acquire a lock. Jitter keeps waiters from polling in step."""


class LockSteps(Protocol):
    """The operations that a lock store must provide. Each must be atomic.

    Leases are in seconds. An operation may raise any error if the store is unreachable.
    """

    async def take(self, name: str, lease: float) -> int | None:
        """Acquire the lock. Return a fencing token above all earlier ones, or None if another owner holds the lock."""
        ...

    async def renew(self, token: FencingToken, lease: float) -> bool:
        """Renew the lease. Return False if another owner holds the lock."""
        ...

    async def give_back(self, token: FencingToken) -> None:
        """Release the lock, unless another owner holds it."""
        ...


@asynccontextmanager
async def held(steps: LockSteps, name: str, *, lease: float, wait: float) -> AsyncIterator[FencingToken]:
    """Hold a lock for the duration of the `with` block, as `reliamq.spi.DistributedLock.hold` specifies.

    Args:
        steps: The operations of the store.
        name: The name of the lock.
        lease: After how many seconds without renewal the lock expires.
        wait: How many seconds to wait for the lock.
    """
    token, expires_at = await _acquire(steps, name, lease, wait)
    lost = True
    failure = None
    try:
        async with anyio.create_task_group() as tasks:
            tasks.cancel_scope.deadline = expires_at
            tasks.start_soon(_keep_renewing, steps, token, lease, tasks.cancel_scope)
            try:
                yield token
            except Exception as error:  # raised below, without an exception group around it
                failure = error
            lost = tasks.cancel_scope.cancel_called
            tasks.cancel_scope.cancel()
    finally:
        await _release(steps, token, lease)

    if lost:
        raise LeaseLost("", name, "the lock's lease expired, and another owner may hold it") from failure
    if failure is not None:
        raise failure


async def _acquire(steps: LockSteps, name: str, lease: float, wait: float) -> tuple[FencingToken, float]:
    """Wait for the lock and acquire it. Return its token, and the expiry of its lease in monotonic seconds.

    If the call is cancelled, a lock that was acquired expires with its lease.

    Raises:
        TimeoutError: Another owner has held the lock for longer than `wait` seconds.
    """
    deadline = anyio.current_time() + wait
    while True:
        requested_at = anyio.current_time()  # before the request, so that the lease never ends earlier in the store
        token = await steps.take(name, lease)
        if token is not None:
            return FencingToken(name, token), requested_at + lease

        if anyio.current_time() >= deadline:
            raise TimeoutError(f"lock '{name}' is held by another owner for longer than {wait:g} s")
        await anyio.sleep(random.uniform(*POLL_SECONDS))  # noqa: S311  # jitter, not a secret


async def _keep_renewing(steps: LockSteps, token: FencingToken, lease: float, block: anyio.CancelScope) -> None:
    """Renew the lease periodically. Cancel `block` when the lease expires or another owner holds the lock."""
    while True:
        await anyio.sleep(lease / 3)
        requested_at = anyio.current_time()
        try:
            with anyio.fail_after(lease, shield=True):  # a cancelled request could reach the store after the release
                renewed = await steps.renew(token, lease)
        except Exception as error:  # the block keeps running until the lease expires
            logger.warning("the lock '%s' cannot be renewed; retrying: %s", token.name, error)
            continue

        if not renewed:
            block.cancel()
            return
        block.deadline = requested_at + lease


async def _release(steps: LockSteps, token: FencingToken, lease: float) -> None:
    """Release the lock, even in a cancelled task. The request times out after `lease` seconds."""
    try:
        with anyio.fail_after(lease, shield=True):
            await steps.give_back(token)
    except Exception as error:  # must not replace an error of the block
        logger.warning("the lock '%s' cannot be released, so its lease will expire: %r", token.name, error)
