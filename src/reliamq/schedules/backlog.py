"""Decides which queued runs are skipped after a run that took longer than its schedule's interval."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from reliamq.schedules.times import Times

__all__ = ["Backlog"]


class Backlog:
    """Tracks the runs of one schedule in one process. All times are whole seconds since the Unix epoch.

    It reads no clock. A run is skipped only if a later one has been added to the outbox, so the latest run is never
    skipped, however slow the relay is and whatever the worker's clock says.

    Attributes:
        added_until: The time up to which workers have added the due runs, as far as this process knows.
    """

    def __init__(self, times: Times) -> None:
        self._times = times
        self.reset()

    def reset(self) -> None:
        """Forget all runs, when a worker starts."""
        self.added_until: int | None = None
        self._superseded = range(0)

    def is_superseded(self, due_at: int) -> bool:
        return due_at in self._superseded

    @contextmanager
    def running(self, due_at: int) -> Iterator[None]:
        """Wrap a run. If several runs are added in the meantime, all queued runs but the newest are superseded."""
        added_before = self.added_until
        try:
            yield
        finally:
            # For a new tenant or a changed expression, added_until is not the time of a run
            newest = added_before and self.added_until and self._times.last_between(added_before, self.added_until)
            if added_before and newest and any(self._times.between(added_before, newest - 1)):
                self._superseded = range(due_at + 1, newest)
