"""Liveness and readiness.

*Liveness* covers only what a restart can fix: the event loop runs, and no hung threads block the worker.
*Readiness* also requires progress.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from math import inf

from reliamq.runtime.waits import Reason, Wait, Waits

__all__ = ["HEARTBEAT_SECONDS", "LIVENESS_TIMEOUT", "STALL_TIMEOUT", "ComponentHealth", "Health"]

HEARTBEAT_SECONDS = 1.0
"""The interval between the heartbeats of the event loop."""
LIVENESS_TIMEOUT = 10.0
"""Liveness fails after this many seconds without a heartbeat."""
STALL_TIMEOUT = 30.0
"""A busy component is not ready after this many seconds without progress. A worker adds its longest handler timeout."""
IDLE_SECONDS = 10.0
"""A component is idle after this many seconds without work, which resets its time without progress."""
RETRY_MARGIN_SECONDS = 5.0


@dataclass(frozen=True, slots=True)
class Health:
    """The liveness and readiness of an application.

    Attributes:
        not_live: The reasons why the application is not live.
        not_ready: The reasons why the application is not ready.
        started: Whether a worker or a relay is running. Until then, a blocked event loop counts as a slow start.
        warnings: The maintenance jobs that fail or hang. They affect neither liveness nor readiness.
    """

    not_live: tuple[str, ...] = ()
    not_ready: tuple[str, ...] = ()
    started: bool = False
    warnings: tuple[str, ...] = ()

    @property
    def live(self) -> bool:
        """False if the event loop is blocked, or hung threads block the worker. The process then needs a restart."""
        return not self.not_live

    @property
    def ready(self) -> bool:
        """True if startup is complete, the broker responds, all groups are joined, and work makes progress."""
        return not self.not_ready


class ComponentHealth:
    """Tracks the health and progress of one component, such as a consumer or a relay.

    Args:
        label: The name of the component in health messages.
        stall_timeout: How many seconds the component may have pending work without making progress.
        reason: Why it waits at first.

    Attributes:
        waits: Why the component waits now.
        not_live: Why the component cannot recover without a restart of the process, or None.
        failed_at: When a relay last failed to send a row, in seconds on the monotonic clock.
    """

    def __init__(self, label: str, stall_timeout: float = STALL_TIMEOUT, reason: Reason = Reason.CONNECTING) -> None:
        self.label = label
        self.waits = Waits(label)
        self.waits.add(reason)
        self.not_live: str | None = None
        self.failed_at = -inf
        self._stall_timeout = stall_timeout
        self._active_at = -inf
        self._stall_start = -inf  # `_active_at`, plus the time that was discounted since
        self._busy_at = -inf
        self._failing_until = -inf

    @property
    def active_at(self) -> float:
        """When the component last made progress or stopped being idle, in seconds on the monotonic clock."""
        return self._active_at

    @property
    def is_stalled(self) -> bool:
        """True if the component has pending work and has made no progress within its stall timeout."""
        is_busy = time.monotonic() - self._busy_at <= IDLE_SECONDS
        return is_busy and self._busy_at - self._stall_start > self._stall_timeout

    @property
    def is_failing(self) -> bool:
        """True from a failed attempt until the next success, or until shortly after its retry was due."""
        return time.monotonic() < self._failing_until

    def record_failure(self, retry_seconds: float) -> None:
        """Record a failed attempt. Its retry is not expected if it is further away than the stall timeout."""
        seconds = retry_seconds if retry_seconds <= self._stall_timeout else 0.0
        self._failing_until = max(self._failing_until, time.monotonic() + seconds + RETRY_MARGIN_SECONDS)

    def has_work(self) -> None:
        """Record that work is pending. Call this every few seconds while work remains."""
        now = time.monotonic()
        if now - self._busy_at > IDLE_SECONDS:
            self._active_at = self._stall_start = now
        self._busy_at = now

    def made_progress(self) -> None:
        """Record that some work was completed."""
        self._active_at = self._stall_start = time.monotonic()
        self._failing_until = -inf

    def discount(self, seconds: float) -> None:
        """Leave time that was spent waiting for other components out of the time without progress."""
        self._stall_start = min(self._stall_start + seconds, time.monotonic())

    def current_waits(self) -> list[Wait]:
        """Return `waits`, and a lack of progress. Any thread may call this."""
        waits = self.waits.current()
        if self.is_stalled:
            waits.append(Wait(self.label, Reason.NO_PROGRESS, f"{time.monotonic() - self._stall_start:.0f}"))
        return waits

    def unready_wait(self) -> Wait | None:
        """Return the first wait that fails readiness, if there is one."""
        return next((wait for wait in self.current_waits() if not wait.reason.value.is_ready), None)
