"""The declaration of a periodic job, and what its function is given."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import KW_ONLY, dataclass, field

from reliamq.stores import Databases

__all__ = ["AFTER_STARTUP_SECONDS", "Job", "JobFunction", "JobRun"]

AFTER_STARTUP_SECONDS = 5.0
"""The initial delay of a costly job, which would otherwise compete with the first messages for its connections."""


@dataclass(slots=True)
class JobRun:
    """One run of a job.

    Attributes:
        databases: The application's databases, on the engines that all jobs share.
        errors: The first error of each tenant. The key None is for errors that belong to no tenant.
        active_at: When the run started or last made progress, on the monotonic clock.
    """

    databases: Databases
    errors: dict[str | None, Exception] = field(default_factory=dict)
    active_at: float = field(default_factory=lambda: time.monotonic())  # late, for a replaced clock

    def record_error(self, error: Exception, tenant: str | None = None) -> None:
        """Mark the run as failed without ending it, so that one tenant's failure does not affect the others."""
        self.errors.setdefault(tenant, error)

    def record_progress(self) -> None:
        """Restart the timeout of a run that works through a backlog."""
        self.active_at = time.monotonic()


type JobFunction = Callable[[JobRun], Awaitable[float | None]]
"""Does a job's work once. It may return the seconds until the next run, and may be cancelled at any point."""


@dataclass(frozen=True, slots=True)
class Job:
    """Periodic housekeeping. All times are in seconds.

    Attributes:
        name: Identifies the job in logs and in the health report.
        function: The work. It raises its errors or passes them to `JobRun.record_error`, and does not log them.
        every: The time from the end of one run to the start of the next.
        initial_delay: The time before the first run.
        timeout: A run is cancelled after this long without progress.
        trigger: Setting this event starts the next run early.
        at_shutdown: Final work, which gets a few seconds after a clean exit.
    """

    name: str
    function: JobFunction
    _: KW_ONLY
    every: float
    initial_delay: float = 0.0
    timeout: float = 120.0
    trigger: asyncio.Event | None = None
    at_shutdown: JobFunction | None = None
