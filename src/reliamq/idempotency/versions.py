"""Runs a transaction again at once if it failed because of a conflict with another transaction (I4).

A conflict is SQLAlchemy's `StaleDataError`, a serialization failure, a deadlock, or a busy SQLite file.  Every other
error is a failure of the handler.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from typing import TypeVar

import anyio
from sqlalchemy.orm.exc import StaleDataError

from reliamq.database import is_retriable

__all__ = ["ATTEMPTS", "is_conflict", "pause_seconds", "retry_on_conflict"]

T = TypeVar("T")
ATTEMPTS = 10


def is_conflict(error: BaseException) -> bool:
    """Return whether a transaction failed only because another transaction was faster."""
    return isinstance(error, StaleDataError) or is_retriable(error)


def pause_seconds(attempt: int) -> float:
    """Return a random pause, longer after each attempt, so that transactions stop colliding.  attempt: from 1."""
    return random.uniform(0, 0.005 * min(2**attempt, 32))  # noqa: S311  # spreads load, no secret


async def retry_on_conflict(transaction: Callable[[], Awaitable[T]], *, attempts: int = ATTEMPTS) -> T:
    """Run a function that is one whole transaction.  After conflicts run it again: up to `attempts` times in all."""
    for attempt in range(1, attempts):
        try:
            return await transaction()
        except Exception as error:
            if not is_conflict(error):
                raise
        await anyio.sleep(pause_seconds(attempt))
    return await transaction()
