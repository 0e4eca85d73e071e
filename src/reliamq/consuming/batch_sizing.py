"""Limits the batches of a handler that takes one message, by how long its calls take.

Those calls run one after another, on one connection. For a slow handler, a large batch would save little, and would
leave other connections idle. The size is chosen in advance, because a transaction begins by inserting the processed ids
of its whole batch. A handler that takes a list is not limited: its call may take equally long for any size.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from math import ceil

from reliamq.consuming.invoker import BatchItem
from reliamq.consuming.prefetch import PrefetchLimit

__all__ = ["BatchSizer"]

BATCH_SECONDS = 0.25
"""How long the calls of one batch should take at most."""
SLOW_CALL_SECONDS = 0.01
"""A call that takes longer gains more from a connection of its own than from a shared commit."""
FIRST_SIZE = 10
"""The limit until a call has been measured."""
HISTORY_WEIGHT = 3
"""In the moving average, the previous value counts as this many calls."""


class BatchSizer:
    """Chooses the batch sizes of one consumer. Each scope is measured separately, because it has its own database.

    Args:
        sizes: The configured size for each message type that has batches.
        concurrency: The number of handler tasks.
        prefetch: The consumer's limit, whose capacity follows the sizes, so that other workers get the remaining work.
    """

    def __init__(self, sizes: Mapping[str, int], concurrency: int, prefetch: PrefetchLimit) -> None:
        self._latest_sizes = dict(sizes)
        self._concurrency = concurrency
        self._prefetch = prefetch
        self._call_seconds: dict[tuple[str, Hashable], float] = {}  # by message type and scope

    def size_for(self, first: BatchItem, scope: Hashable, in_flight: int) -> int:
        """Return how many messages a batch may have, while the consumer holds `in_flight` messages."""
        handler = first.invoker.handler
        if handler.takes_list:
            return first.batch.size

        seconds = self._call_seconds.get((handler.message_type, scope))
        if seconds is None:
            return min(first.batch.size, FIRST_SIZE)

        size = _fitting_size(first, seconds)
        if seconds > SLOW_CALL_SECONDS and not first.batch.within:  # a user who sets a wait prefers fewer commits
            return min(size, ceil(in_flight / self._concurrency))
        return size

    def record(self, first: BatchItem, scope: Hashable, calls: int, seconds: float) -> None:
        """Record that `calls` calls of a handler have taken `seconds` in total."""
        handler = first.invoker.handler
        if handler.takes_list:
            return

        key = (handler.message_type, scope)
        previous = self._call_seconds.get(key, seconds / calls)
        average = (previous * HISTORY_WEIGHT + seconds) / (HISTORY_WEIGHT + calls)
        self._call_seconds[key] = average

        self._latest_sizes[handler.message_type] = _fitting_size(first, average)
        self._prefetch.capacity = self._concurrency * max(self._latest_sizes.values())


def _fitting_size(first: BatchItem, call_seconds: float) -> int:
    if first.batch.size * call_seconds <= BATCH_SECONDS:
        return first.batch.size
    return max(1, int(BATCH_SECONDS / call_seconds))
