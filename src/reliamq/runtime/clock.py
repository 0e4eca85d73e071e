"""The clock of an application, which tests can replace with a fake clock."""

from __future__ import annotations

import time

__all__ = ["Clock"]


class Clock:
    """The time source for intentional waits: delayed messages, schedules and pauses.

    Leases and timeouts do not use it, because they guard against real stalls.
    """

    def now(self) -> float:
        """Return this machine's Unix time in seconds."""
        return time.time()

    def monotonic(self) -> float:
        """Return monotonic seconds, for measuring durations."""
        return time.monotonic()

    def shared(self, database_time: float) -> float:
        """Return the time on which all processes agree, which is that of the database (O8)."""
        return database_time
