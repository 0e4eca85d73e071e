"""Delayed messages, implemented with a header that holds the due time.

A worker that receives such a message early schedules a non-blocking retry that does not count as an attempt. Delays
therefore work on every broker, and are as durable as retries (C6).
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from reliamq.spi import Message
from reliamq.spi.arguments import check_time, need

__all__ = ["DUE_HEADER", "delay_left", "due_header"]

DUE_HEADER = "reliamq-due"
MAX_DELAY = timedelta(days=7)
"""Longer delays belong in the outbox, where they can be cancelled and are not subject to broker limits."""
CLOCK_TOLERANCE = timedelta(seconds=10)


def due_header(topic: str, delay: timedelta, now: float) -> dict[str, str]:
    """Return the header that delays a message.

    Raises:
        ConfigurationError: The delay is negative or longer than `MAX_DELAY`.
    """
    check_time(f"topic '{topic}': delay", delay, may_be_zero=True)
    need(delay <= MAX_DELAY, f"topic '{topic}': delay", "7 days at most; outbox.add(…, at=…) has no limit", delay)
    return {DUE_HEADER: (datetime.fromtimestamp(now, UTC) + delay).isoformat()}


def delay_left(message: Message, now: float) -> timedelta | None:
    """Return the remaining delay of a message at the Unix time `now`, or None if the message is due."""
    try:
        due = datetime.fromisoformat(message.headers[DUE_HEADER])
        left = due - datetime.fromtimestamp(now, UTC)
        requested = due - message.time
    except KeyError, TypeError, ValueError:  # ignore a header that reliamq did not write
        return None

    if left <= timedelta(0):
        return None

    # This worker's clock may be far behind. The limit makes it check again, so that a corrected clock takes effect.
    if requested >= timedelta(0):
        left = min(left, requested + CLOCK_TOLERANCE)
    return min(left, MAX_DELAY)
