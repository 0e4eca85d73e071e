"""Decides which queued runs of a schedule are skipped, after a slow run, a pause, or an outage of relay or broker."""

from __future__ import annotations

from typing import NamedTuple

__all__ = ["Backlog", "Observation"]


class Observation(NamedTuple):
    """What a worker has read about a schedule: the database's time, and the latest run that was added, if known."""

    now: int
    latest_run: int | None


class Backlog:
    """Tracks the runs of one schedule and tenant in one process. All times are whole seconds since the Unix epoch.

    It reads no clock. A run is superseded only if a later one has been added to the outbox, so the latest run never is,
    however slow the relay is and whatever the worker's clock says.

    Attributes:
        observed_at: The database's time at the last observation.
    """

    def __init__(self) -> None:
        self.observed_at = 0
        self._latest = 0
        self._awaited: int | None = None
        self._started: int | None = None

    def observe(self, observation: Observation) -> None:
        self.observed_at = observation.now
        self._latest = observation.latest_run or self._latest

    def has_started(self, due_at: int) -> bool:
        """Return whether this run was the last to be admitted."""
        return due_at == self._started

    def admit(self, due_at: int) -> bool:
        """Return True if a run may start, or False if a later one supersedes it."""
        # The awaited run stays the same until it arrives. Otherwise none would start while the lag exceeds the interval
        awaited = self._latest if self._awaited is None else min(self._awaited, self._latest)
        if due_at < awaited:
            self._awaited = awaited
            return False

        self._awaited = None
        self._started = due_at
        return True
