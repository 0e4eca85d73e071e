"""Decides whether a check has verified the messages, and whether newer findings have overtaken it."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from reliamq.app import Reliamq
from reliamq.brokers.groups import UncheckedGroup
from reliamq.history.results import Reconciliation, ReconciliationStatus
from reliamq.history.tracking.reader import DATABASE_ERRORS
from reliamq.ui.background import describe_cause, with_timeout
from reliamq.ui.overview import Overview

__all__ = ["Baseline", "CheckSummary", "read_baseline"]

logger = logging.getLogger("reliamq.ui")


@dataclass(frozen=True, slots=True)
class Baseline:
    """When a check started, and the result of continuous reconciliation at that time."""

    at: datetime
    status: ReconciliationStatus | None


async def read_baseline(app: Reliamq) -> Baseline:
    """Read the baseline. If the status is unreadable, every later one counts as new."""
    now = datetime.now(UTC)
    try:
        return Baseline(now, await with_timeout(app.reconciliation_status()))
    except DATABASE_ERRORS as error:  # one tenant's outage must not prevent the check of the others
        logger.warning("cannot read the reconciliation status: %s", describe_cause(error))
        return Baseline(now, None)


@dataclass(frozen=True, slots=True)
class CheckSummary:
    """The totals of a check. A message counts once for each group, and unknown does not include diverged.

    Attributes:
        until: The check covers the kept messages that were sent before this time.
        is_complete: False if a server could not be read. The notes name it.
    """

    baseline: Baseline
    until: datetime
    sent: int
    handled: int
    pending: int
    dead: int
    missing: int
    unknown: int
    diverged: int
    is_complete: bool
    unchecked: Sequence[UncheckedGroup]
    notes: Sequence[str]

    @classmethod
    def of(cls, result: Reconciliation, baseline: Baseline) -> CheckSummary:
        return cls(
            baseline,
            result.until,
            sent=sum(totals.sent for totals in result.groups),
            handled=sum(totals.handled for totals in result.groups),
            pending=sum(totals.pending for totals in result.groups),
            dead=sum(totals.dead for totals in result.groups),
            missing=result.missing,
            unknown=result.unknown - result.diverged,
            diverged=result.diverged,
            is_complete=result.is_complete,
            unchecked=result.unchecked,
            notes=result.notes,
        )

    @property
    def is_accounted_for(self) -> bool:
        """Whether `reliamq reconcile --strict` would pass."""
        return self.is_complete and not (self.missing or self.unknown or self.diverged or self.unchecked)

    @property
    def is_verified(self) -> bool:
        """Whether, in addition, there are messages, and none of them still has to be handled."""
        return self.is_accounted_for and self.sent > 0 and not (self.pending or self.dead)

    def is_outdated(self, overview: Overview) -> bool:
        """Return whether continuous reconciliation has since reported a problem that this check does not show."""
        status = overview.reconciliation
        earlier = self.baseline.status
        if status is None:
            return earlier is not None  # it has become unreadable
        if status == earlier:
            return False

        if self.is_accounted_for:
            return bool(status.missing or status.unknown or status.unchecked) or not status.is_complete

        # The number of unknown messages can grow with the traffic, which no new check would catch up with
        has_new_unknown = status.unknown > status.diverged and not (self.unknown or self.missing)
        return status.missing > self.missing or status.diverged > self.diverged or has_new_unknown
