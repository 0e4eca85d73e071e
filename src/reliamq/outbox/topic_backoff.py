"""Decides which topics a relay leaves out for a while, because the broker takes no messages for them.

A claim takes the oldest rows.  When a topic has no leader or no majority on the broker, and more rows than a claim
holds, every claim would be full of rows that cannot be sent.  So such a topic *rests*: claims leave it out.  The more
rows the topic has, the more time the database needs to pass over them.  When the whole broker is away, that time is
wasted, because no other topic can be sent either.  So a relay pauses after each claim that leaves out topics,
unless other topics have a backlog that the broker takes.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence

__all__ = ["Resting"]

FIRST_REST_SECONDS = 0.1
LONGEST_REST_SECONDS = 5.0
HANDOVER_SECONDS = 2.0
POLL_SECONDS, LEAST_SECONDS = 1.0, 0.01
IDLE_AFTER_NOTHING, IDLE_AFTER_ROWS = 19, 1
"""The pause after a claim that left out resting topics, as a multiple of the time that the claim took.  So a relay
spends a twentieth of its time on such claims while they find nothing, and half of it while they find rows.
"""


class Resting:
    """Remembers the topics to which a relay sends nothing for a while, because the broker took no message for them."""

    def __init__(self) -> None:
        self._rests: dict[str, tuple[float, float]] = {}  # by topic: when its rest ends, and how long it was
        self._look_at = 0.0

    def topics(self) -> Sequence[str]:
        """Return the names of the topics to which the relay sends nothing for now."""
        return list(self._left())

    def seconds(self) -> float:
        """Return how many seconds to sleep before `may_look` is asked again; 0 if no topic rests."""
        left = self._left()
        return min(*left.values(), max(LEAST_SECONDS, self._look_at - time.monotonic())) if left else 0.0

    def _left(self) -> dict[str, float]:
        """Return the topics that rest now, and for how many more seconds."""
        now = time.monotonic()
        return {topic: until - now for topic, (until, _) in self._rests.items() if until > now}

    def may_look(self) -> bool:
        """Return whether the relay may claim rows now."""
        # While topics rest, it must pause after each claim
        return time.monotonic() >= self._look_at or not self.topics()

    def looked(self, seconds: float, *, found: bool) -> None:
        """Set the pause after a claim that took `seconds` and left out topics.  found: True if it found rows."""
        idle = IDLE_AFTER_ROWS * seconds if found else max(POLL_SECONDS, IDLE_AFTER_NOTHING * seconds)
        self._look_at = time.monotonic() + idle

    def end_pause(self) -> None:
        """Let the relay claim again at once, because its last claim was worth the time."""
        self._look_at = 0.0

    def judge(self, tried: Collection[str], took: Collection[str], *, held_seconds: float = 0.0) -> None:
        """Let claims leave out the `tried` topics for a while, but not those in `took`, which the broker serves.

        held_seconds: how long the relay has held the rows. After a timeout, only this relay may be cut off from the
            broker, so the rest is long enough for another relay to claim the rows.
        """
        shortest = min(held_seconds, HANDOVER_SECONDS)
        for topic in took:
            self._rests.pop(topic, None)
        for topic in set(tried).difference(took):
            before = self._rests.get(topic)
            rest = FIRST_REST_SECONDS if before is None else min(2 * before[1], LONGEST_REST_SECONDS)
            rest = max(rest, shortest)
            self._rests[topic] = time.monotonic() + rest, rest
