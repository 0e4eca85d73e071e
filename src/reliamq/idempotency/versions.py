"""Retries a transaction that failed because of a conflict with a concurrent transaction (I4)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import anyio

from reliamq.database.conflicts import is_conflict
from reliamq.runtime.backoff import exponential_delay, with_jitter

__all__ = ["MAX_ATTEMPTS", "backoff_seconds", "retry_if", "retry_on_conflict"]

MAX_ATTEMPTS = 10


def backoff_seconds(attempt: int) -> float:
    """Return a random delay that grows with `attempt` (counted from 1), so that transactions stop colliding."""
    return with_jitter(exponential_delay(0.005, steps=attempt, ceiling=0.16), 1.0)


async def retry_on_conflict[T](transaction: Callable[[], Awaitable[T]], *, attempts: int = MAX_ATTEMPTS) -> T:
    """Run a function that contains one whole transaction, and retry it after a conflict.

    Args:
        transaction: Begins and commits the transaction.
        attempts: The maximum number of calls, including the first.
    """
    return await retry_if(is_conflict, transaction, attempts)


async def retry_if[T](
    is_retried: Callable[[Exception], bool], transaction: Callable[[], Awaitable[T]], attempts: int = MAX_ATTEMPTS
) -> T:
    """Do what `retry_on_conflict` does, for the errors that `is_retried` accepts."""
    for attempt in range(1, attempts):
        try:
            return await transaction()
        except Exception as error:
            if not is_retried(error):
                raise
        await anyio.sleep(backoff_seconds(attempt))
    return await transaction()
