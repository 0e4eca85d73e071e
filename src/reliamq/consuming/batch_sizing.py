"""Limits the batches of a handler that takes one message, by how long its calls take.

Those calls run one after another, on one connection. For a slow handler, a large batch would save little, and would
leave other connections idle. The size is chosen in advance, because a transaction begins by inserting the processed ids
of its whole batch. A handler that takes a list is not limited: its call may take equally long for any size.

On an overloaded machine every call is slow, and smaller batches would add to the load. Commits are then slow too, so
both limits rise with the duration of a commit.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Hashable, Mapping
from math import ceil

from reliamq.consuming.invoker import BatchItem
from reliamq.consuming.prefetch import PrefetchLimit
from reliamq.consuming.time_limit import TimeLimit

__all__ = ["BatchSizer"]

BATCH_SECONDS = 0.25
BATCH_COMMITS = 50
"""The calls of one batch should take at most this long, or as long as this many commits if that is more."""
SLOW_CALL_SECONDS = 0.01
SLOW_CALL_COMMITS = 3
"""A call that exceeds both gains more from a connection of its own than from a shared commit."""
FIRST_SIZE = 10
"""The limit until a call has been measured."""
HISTORY_WEIGHT = 3
"""In a moving average, the previous value counts as this many measurements."""


class _Timing:
    """The moving averages of the duration of one call and of one commit, in seconds."""

    def __init__(self) -> None:
        self._call = 0.0
        self._commit = 0.0
        self._weight = 0

    def add(self, calls: int, call_seconds: float, *, commit_seconds: float) -> None:
        self._call = (self._call * self._weight + call_seconds) / (self._weight + calls)
        commit_seconds = min(commit_seconds, 2 * self._call)  # one stalled commit must not cause many long batches
        self._commit = (self._commit * self._weight + commit_seconds) / (self._weight + 1)
        self._weight = HISTORY_WEIGHT

    @property
    def is_slow(self) -> bool:
        return self._call > max(SLOW_CALL_SECONDS, SLOW_CALL_COMMITS * self._commit)

    def fitting_size(self, size: int) -> int:
        """Return how many calls fit into the duration of a batch, between one and `size`."""
        seconds = max(BATCH_SECONDS, BATCH_COMMITS * self._commit)
        return size if size * self._call <= seconds else max(1, int(seconds / self._call))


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
        self._timings = defaultdict[tuple[str, Hashable], _Timing](_Timing)  # by message type and scope

    def size_for(self, first: BatchItem, scope: Hashable, in_flight: int) -> int:
        """Return how many messages a batch may have, while the consumer holds `in_flight` messages."""
        handler = first.invoker.handler
        if handler.takes_list:
            return first.batch.size

        timing = self._timings.get((handler.message_type, scope))
        if timing is None:
            return min(first.batch.size, FIRST_SIZE)

        size = timing.fitting_size(first.batch.size)
        if timing.is_slow and not first.batch.within:  # a user who sets a wait prefers fewer commits
            return min(size, ceil(in_flight / self._concurrency))
        return size

    def record(self, first: BatchItem, scope: Hashable, limit: TimeLimit) -> None:
        """Record the durations of an attempt that has just ended, after at least one call."""
        handler = first.invoker.handler
        if handler.takes_list:
            return

        timing = self._timings[handler.message_type, scope]
        timing.add(limit.calls, limit.call_seconds, commit_seconds=time.monotonic() - limit.phase_began)

        self._latest_sizes[handler.message_type] = timing.fitting_size(first.batch.size)
        self._prefetch.capacity = self._concurrency * max(self._latest_sizes.values())
