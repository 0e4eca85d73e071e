"""Decides which queued runs are skipped after a run that took longer than its schedule's interval."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from reliamq.schedules.times import Times

__all__ = ["Backlog"]


class Backlog:
    """Tracks the runs of one schedule in one process. All times are whole seconds since 1970.

    It reads no clock. A run is skipped only if a later one has been added to the outbox, so the latest run is never
    skipped, however slow the relay is and whatever the worker's clock says.

    Attributes:
        added_until: The due time of the newest run that any worker has added, as far as this process knows.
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
        """Enclose a run. If several runs are added meanwhile, all queued runs but the newest are superseded."""
        added_before = self.added_until
        try:
            yield
        finally:
            added_after = self.added_until
            if added_before and added_after and any(self._times.between(added_before, added_after - 1)):
                self._superseded = range(due_at + 1, added_after)
