"""Decides which consumers of a worker send frequent heartbeats, because only a heartbeat shows that another has left.

After a worker has joined, another is likely to leave. It then leaves all its groups together, so one consumer is enough
to notice that. Frequent heartbeats in every group would take the CPU that the starting processes need.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from math import inf

__all__ = ["HeartbeatPace"]

DEPLOY_SECONDS = 15.0
LEAVING_SECONDS = 0.5
"""How long a stopping worker usually takes to leave all its groups."""
FREQUENT_HEARTBEATS = 5

Consumer = Callable[[], None]
"""Makes a consumer send its next heartbeat now."""


class HeartbeatPace:
    """The sizes of a worker's groups, and their recent changes."""

    def __init__(self) -> None:
        self._sizes: dict[Consumer, int] = {}
        self._observer: Consumer | None = None
        self._deploy_ends_at = -inf
        self._alerted: set[Consumer] = set()  # they have not yet seen the stopping worker leave
        self._leaving_ends_at = -inf

    def record_size(self, consumer: Consumer, size: int) -> None:
        """Record the number of members in a consumer's group."""
        now = time.monotonic()
        previous = self._sizes.get(consumer, 1)
        self._sizes[consumer] = size

        if size > previous:
            self._observer = consumer
            self._deploy_ends_at = now + DEPLOY_SECONDS
        elif size < previous:
            if now >= self._leaving_ends_at:
                self._leaving_ends_at = now + LEAVING_SECONDS
                self._alerted = {other for other, members in self._sizes.items() if members > 1}
                for wake in self._alerted - {consumer}:
                    wake()
            self._alerted.discard(consumer)

    def remove(self, consumer: Consumer) -> None:
        """Forget a consumer that has left its group."""
        self._sizes.pop(consumer, None)
        self._alerted.discard(consumer)

    def heartbeats_per_interval(self, consumer: Consumer) -> int:
        now = time.monotonic()
        is_observing = consumer == self._observer and now < self._deploy_ends_at
        is_alerted = consumer in self._alerted and now < self._leaving_ends_at
        return FREQUENT_HEARTBEATS if is_observing or is_alerted else 1
