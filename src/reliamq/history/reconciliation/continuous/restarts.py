"""Tells the restart of another service from an outage. During a restart, the last result stays as it is."""

from __future__ import annotations

from reliamq.history.reconciliation.continuous.storage import Stored
from reliamq.history.storage.store import RESTART_SECONDS
from reliamq.history.tracking.tracker import Tracker

__all__ = ["Restarts"]

MAX_GAP_SECONDS = 900.0
"""If a round is this late, the application was stopped too, and the last round says nothing about the time since."""


class Restarts:
    """The services that one round has found unavailable. Create it after the round.

    Args:
        tracker: Has read the services.
        stored: The state before the round.
        interval: The seconds between two rounds.

    Attributes:
        unavailable_since: For each of those services, the time of the first of the rounds that have found it so.
        should_wait: Whether all of them may just be starting, and nothing else has failed.
    """

    def __init__(self, tracker: Tracker, stored: Stored, interval: float) -> None:
        previous = stored.progress
        is_first = previous is None or not previous.segments  # later, missing tables are a sign of a restore
        starting = [
            reader for reader in tracker.other_readers if reader.is_unavailable or (is_first and reader.is_unprepared)
        ]

        is_recent = stored.now - (stored.checked_at or 0.0) < interval + MAX_GAP_SECONDS
        known = previous.unavailable_since if previous is not None and is_recent else {}
        names = [str(reader.source.service) for reader in starting]
        self.unavailable_since = {name: known.get(name, stored.now) for name in names}

        is_short = all(abs(stored.now - since) < RESTART_SECONDS for since in self.unavailable_since.values())
        has_other_problems = bool(set(tracker.problems) - {reader.problem for reader in starting})
        self.should_wait = bool(starting) and is_short and not has_other_problems
