"""Exponential backoff for topics that the broker is not accepting messages for.

A claim takes the oldest rows. If a topic has no leader or no quorum, and more rows than fit into a claim, every claim
would be full of rows that cannot be sent. Claims therefore exclude such a topic for a while.

Skipping a topic's rows takes the database longer the more rows there are. If the whole broker is unavailable, that time
is wasted, because no other topic can be sent either. So claims that exclude topics are throttled, unless other topics
have a backlog that the broker is accepting.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence

from reliamq.runtime.backoff import exponential_delay

__all__ = ["TopicBackoff"]

FIRST_BACKOFF_SECONDS = 0.1
MAX_BACKOFF_SECONDS = 5.0
HANDOVER_SECONDS = 2.0
HELD_SECONDS = 0.25
POLL_SECONDS = 1.0
MIN_SLEEP_SECONDS = 0.01
# The delay after a claim that excluded topics, as a multiple of the claim's duration. A relay spends a twentieth of
# its time on such claims while they are empty, and half of its time while they return rows.
THROTTLE_AFTER_EMPTY = 19
THROTTLE_AFTER_ROWS = 1


class TopicBackoff:
    """Tracks the topics that one relay currently excludes from its claims."""

    def __init__(self) -> None:
        self._backoffs: dict[str, tuple[float, float]] = {}  # by topic: when its backoff ends, and its duration
        self._next_claim = 0.0

    def excluded_topics(self) -> Sequence[str]:
        """Return the topics that are backing off."""
        return list(self._remaining())

    def sleep_seconds(self) -> float:
        """Return how long to sleep before calling `may_claim` again, or 0 if no topic is backing off."""
        remaining = self._remaining()
        if not remaining:
            return 0.0
        return min(*remaining.values(), max(MIN_SLEEP_SECONDS, self._next_claim - time.monotonic()))

    def _remaining(self) -> dict[str, float]:
        """Return the remaining seconds for each topic that is backing off."""
        now = time.monotonic()
        return {topic: until - now for topic, (until, _) in self._backoffs.items() if until > now}

    def may_claim(self) -> bool:
        """Return whether the relay may claim now. Claims are throttled only while a topic is backing off."""
        return time.monotonic() >= self._next_claim or not self.excluded_topics()

    def record_claim(self, seconds: float, *, found: bool) -> None:
        """Throttle after a claim that excluded topics and took `seconds`. `found` is whether it returned rows."""
        delay = THROTTLE_AFTER_ROWS * seconds if found else max(POLL_SECONDS, THROTTLE_AFTER_EMPTY * seconds)
        self._next_claim = time.monotonic() + delay

    def stop_throttling(self) -> None:
        """Allow the next claim immediately, because the last claim was productive."""
        self._next_claim = 0.0

    def record_held(self, topics: Collection[str]) -> None:
        """Exclude topics that are held on purpose for a short, constant time, so that they resume without delay."""
        self._backoffs.update(dict.fromkeys(topics, (time.monotonic() + HELD_SECONDS, FIRST_BACKOFF_SECONDS)))

    def record_send(self, tried: Collection[str], available: Collection[str], *, held_seconds: float = 0.0) -> None:
        """Back off from the topics that failed in a batch, and reset the backoff of the others.

        Args:
            tried: All topics in the batch.
            available: The topics that the broker is serving.
            held_seconds: How long the relay held the rows. After a timeout, only this relay may be cut off from the
                broker, so the backoff is long enough for another relay to claim the rows.
        """
        minimum = min(held_seconds, HANDOVER_SECONDS)
        for topic in available:
            self._backoffs.pop(topic, None)

        for topic in set(tried).difference(available):
            seconds = FIRST_BACKOFF_SECONDS
            if previous := self._backoffs.get(topic):
                seconds = exponential_delay(previous[1], steps=1, ceiling=MAX_BACKOFF_SECONDS)
            seconds = max(seconds, minimum)
            self._backoffs[topic] = (time.monotonic() + seconds, seconds)
