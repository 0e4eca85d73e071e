"""Aligns the periodic requests of a process's consumers, so that they share one wakeup and one round trip."""

from __future__ import annotations

import random
import time

__all__ = ["EARLY_SECONDS", "TICK_SECONDS", "seconds_until_turn"]

TICK_SECONDS = 1.0
EARLY_SECONDS = 0.005
"""How early a timer may fire."""
PROCESS_OFFSET_SECONDS = random.random()  # noqa: S311  # not for security
"""Differs between processes, so that the workers of a host do not all wake at once."""


def seconds_until_turn(name: str, interval: float) -> float:
    """Return the time until the next turn of a periodic request. Each name has at least one turn per interval.

    Names are spread over the ticks of a longer interval, so that no batch delays a message for long.
    """
    phase = PROCESS_OFFSET_SECONDS
    if ticks := int(interval / TICK_SECONDS):
        interval = ticks * TICK_SECONDS
        phase += hash(name) % ticks * TICK_SECONDS
    return interval - (time.monotonic() + EARLY_SECONDS - phase) % interval + EARLY_SECONDS
