"""Delays a message by a header, which says when it is due.

A worker that gets such a message too early gives it back as a retry that gives way and counts no attempt.  So every
broker can delay messages, and a delay survives whatever a retry survives (C6).
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from reliamq.spi import Message
from reliamq.spi.arguments import check_time, need

__all__ = ["DUE_HEADER", "delay_left", "due_header"]

DUE_HEADER = "reliamq-due"
LONGEST = timedelta(days=7)
"""A longer wait belongs in the outbox, where it can be cancelled, and where no limit of a broker ends it."""
CLOCK_TOLERANCE = timedelta(seconds=10)


def due_header(topic: str, delay: timedelta, now: float) -> dict[str, str]:
    """Return the header of a message that waits for ``delay``.  Raises ConfigurationError if that is too long."""
    check_time(f"topic '{topic}': delay", delay, may_be_zero=True)
    need(delay <= LONGEST, f"topic '{topic}': delay", "7 days at most; outbox.add(…, at=…) has no limit", delay)
    return {DUE_HEADER: (datetime.fromtimestamp(now, UTC) + delay).isoformat()}


def delay_left(message: Message, now: float) -> timedelta | None:
    """Return how long a message must still wait, or None if it is due.  now: in seconds since 1970."""
    try:
        due = datetime.fromisoformat(message.headers[DUE_HEADER])
        left = due - datetime.fromtimestamp(now, UTC)
        requested = due - message.time
    except (KeyError, TypeError, ValueError):  # a header that reliamq has not written delays nothing
        return None

    if left <= timedelta(0):
        return None

    # This worker's clock may be far behind. The limit makes it check again, so that a corrected clock takes effect.
    if requested >= timedelta(0):
        left = min(left, requested + CLOCK_TOLERANCE)
    return min(left, LONGEST)
