"""Aligns the timers of a process, so that they share wakeups and round trips.

After a sleep, the CPU's caches are cold, so a wakeup costs more than most periodic work does.
"""

from __future__ import annotations

import math
import os
import random
import time

__all__ = ["EARLY_SECONDS", "TICK_SECONDS", "aligned", "seconds_until_turn", "tick_clock"]

TICK_SECONDS = 1.0
EARLY_SECONDS = 0.005
"""How early a timer may fire."""
_offset_seconds = 0.0


def _choose_offset() -> None:
    global _offset_seconds
    _offset_seconds = random.SystemRandom().uniform(0, TICK_SECONDS)


_choose_offset()
if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_choose_offset)


def tick_clock() -> float:
    """Return the monotonic time with an offset for each process, so that a host's workers do not all wake at once."""
    return time.monotonic() - _offset_seconds


def aligned(seconds: float) -> float:
    """Return a delay that ends at the last half tick within `seconds`. A shorter delay than that is unchanged."""
    step = TICK_SECONDS / 2
    if seconds < step or math.isinf(seconds):
        return seconds

    after_tick = (tick_clock() + seconds + EARLY_SECONDS) % step - EARLY_SECONDS
    return seconds - max(0.0, after_tick)


def seconds_until_turn(name: str, interval: float) -> float:
    """Return the time until the next turn of a periodic request. Each name has at least one turn per interval.

    Names are spread over the ticks of a longer interval, so that no batch delays a message for long.
    """
    phase = 0.0
    if ticks := int(interval / TICK_SECONDS):
        interval = ticks * TICK_SECONDS
        phase = hash(name) % ticks * TICK_SECONDS
    return interval - (tick_clock() + EARLY_SECONDS - phase) % interval + EARLY_SECONDS
