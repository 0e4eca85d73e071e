"""The clock of an application, which a test can replace with one that it moves."""

from __future__ import annotations

import time

__all__ = ["Clock"]


class Clock:
    """Tells the time for whatever waits on purpose: delayed messages, schedules and pauses.

    Leases and time limits do not ask it, because they guard against real standstills.
    """

    def now(self) -> float:
        """Return this machine's time in seconds since 1970."""
        return time.time()

    def monotonic(self) -> float:
        """Return seconds that never decrease, to measure a length of time."""
        return time.monotonic()

    def shared(self, database_time: float) -> float:
        """Return the time on which all processes agree, which is that of the database (O8)."""
        return database_time
