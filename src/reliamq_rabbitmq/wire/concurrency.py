"""Runs the requests for several topics or groups at a time on one connection."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from reliamq.runtime.tasks import gather_all
from reliamq_rabbitmq.wire.client import Connection

__all__ = ["map_concurrently"]

Item = TypeVar("Item")
Result = TypeVar("Result")

MAX_OPERATIONS = 8
CHANNELS_PER_OPERATION = 4


async def map_concurrently(
    connection: Connection, operation: Callable[[Item], Awaitable[Result]], items: Sequence[Item]
) -> list[Result]:
    """Return the operation's result for each item, in order. After an error, only the running operations finish."""
    remaining = list(enumerate(items))[::-1]
    results: dict[int, Result] = {}

    async def work() -> None:
        try:
            while remaining:
                index, item = remaining.pop()
                results[index] = await operation(item)
        finally:
            remaining.clear()

    count = min(len(items), MAX_OPERATIONS, max(1, connection.channel_max // CHANNELS_PER_OPERATION))
    await gather_all([work() for _ in range(count)])
    return [results[index] for index in range(len(items))]
