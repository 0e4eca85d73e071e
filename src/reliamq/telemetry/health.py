"""Judges whether a process is live, and whether its work gets done.

*Live* requires only what a restart can restore: an event loop that runs, and no hung threads that block the worker.
*Ready* also requires progress.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass
from math import inf

__all__ = ["BEAT_SECONDS", "SILENT_SECONDS", "STUCK_SECONDS", "Health", "Pulse"]

BEAT_SECONDS = 1.0
SILENT_SECONDS = 10.0
"""An event loop that has not run for this many seconds counts as dead."""
STUCK_SECONDS = 30.0
"""A busy part is not ready after this many seconds without progress.  A worker adds its longest handler timeout."""
IDLE_SECONDS = 10.0
"""After this many seconds without work a part counts as idle, and the time without progress starts again from zero."""


@dataclass(frozen=True, slots=True)
class Health:
    """Describes whether an application is live and ready.

    not_live, not_ready: a sentence for each reason why the application is not live, or not ready.
    started: whether a worker or a relay is running.  Until then, a blocked event loop counts as a slow start.
    """

    not_live: tuple[str, ...] = ()
    not_ready: tuple[str, ...] = ()
    started: bool = False

    @property
    def live(self) -> bool:
        """False if the event loop is blocked, or hung threads block the worker.  Restart the process then."""
        return not self.not_live

    @property
    def ready(self) -> bool:
        """True if everything has started, the broker answers, all groups are joined, and work makes progress."""
        return not self.not_ready


class Pulse:
    """Notes whether one part of an application, such as a member of a group or a relay, gets its work done.

    patience: how many seconds the part may have work without finishing any.
    trouble: why the part cannot work now, or None.  The text quotes no error, because anybody may read it in a probe.
    ended: a text saying that the part is stopping or has stopped, or None.  It takes precedence over `trouble`.
    not_live: why only a restart of the process lets the part work again, or None.
    """

    def __init__(self, label: str, patience: float = STUCK_SECONDS, trouble: str = "it is starting") -> None:
        self.label, self._patience = label, patience
        self.trouble: str | None = trouble
        self.ended: str | None = None
        self.not_live: str | None = None
        self._since = self._busy_at = -inf

    @property
    def active_at(self) -> float:
        """When this part last finished work or stopped being idle, in monotonic seconds."""
        return self._since

    @property
    def is_stalled(self) -> bool:
        """True if this part has work, and has finished none for longer than it may."""
        return time.monotonic() - self._busy_at <= IDLE_SECONDS and self._busy_at - self._since > self._patience

    def has_work(self) -> None:
        """Note that this part has work.  Call this every few seconds while work remains."""
        now = time.monotonic()
        if now - self._busy_at > IDLE_SECONDS:
            self._since = now
        self._busy_at = now

    def made_progress(self) -> None:
        """Note that some work was finished."""
        self._since = time.monotonic()

    def why_not_ready(self) -> Iterator[str]:
        """Yield a sentence if this part cannot work, or gets nothing done."""
        now = time.monotonic()
        if why := self.ended or self.trouble:
            yield f"{self.label}: {why}"
        elif self.is_stalled:
            yield f"{self.label}: messages wait, and none was finished for {now - self._since:.0f} s"
