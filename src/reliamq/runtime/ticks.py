"""Aligns the timers of a process, so that they share wakeups and round trips.

After a sleep, the CPU's caches are cold, so a wakeup costs more than most periodic work does.
"""

from __future__ import annotations

import math
import random
import time

__all__ = ["EARLY_SECONDS", "TICK_SECONDS", "aligned", "seconds_until_turn"]

TICK_SECONDS = 1.0
EARLY_SECONDS = 0.005
"""How early a timer may fire."""
PROCESS_OFFSET_SECONDS = random.random()  # noqa: S311  # not for security
"""Differs between processes, so that the workers of a host do not all wake at once."""


def aligned(seconds: float) -> float:
    """Return a delay that ends at the last half tick within `seconds`. A shorter delay than that is unchanged."""
    step = TICK_SECONDS / 2
    if seconds < step or math.isinf(seconds):
        return seconds

    after_tick = (time.monotonic() + seconds + EARLY_SECONDS - PROCESS_OFFSET_SECONDS) % step - EARLY_SECONDS
    return seconds - max(0.0, after_tick)


def seconds_until_turn(name: str, interval: float) -> float:
    """Return the time until the next turn of a periodic request. Each name has at least one turn per interval.

    Names are spread over the ticks of a longer interval, so that no batch delays a message for long.
    """
    phase = PROCESS_OFFSET_SECONDS
    if ticks := int(interval / TICK_SECONDS):
        interval = ticks * TICK_SECONDS
        phase += hash(name) % ticks * TICK_SECONDS
    return interval - (time.monotonic() + EARLY_SECONDS - phase) % interval + EARLY_SECONDS
