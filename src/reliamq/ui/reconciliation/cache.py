"""Shares one background check between all viewers, and limits how often they can cause another.

An open page refreshes itself with a fixed `after`, so it causes at most one check in each process.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from pydantic import AwareDatetime, Field

from reliamq.app import Reliamq
from reliamq.telemetry import otel
from reliamq.ui.access import User
from reliamq.ui.background import BackgroundTasks, describe_cause, with_grace_period
from reliamq.ui.overview import Overview
from reliamq.ui.params import Params
from reliamq.ui.reconciliation.check import EPOCH, CheckResult, check_all

__all__ = ["CheckCache", "CheckParams", "CheckState"]

WAIT_SECONDS = 1.5
"""How long the request that starts a check waits for its result."""
MIN_PAUSE = timedelta(seconds=15)
PAUSE_FACTOR = 20
"""After a check, only an operator can start another until this many times its duration has passed."""


class CheckParams(Params):
    after: AwareDatetime | None = Field(
        default=None, description="Check again if, and only if, the last check started before this time."
    )


@dataclass(frozen=True, slots=True)
class CheckState:
    """The state of this process's check.

    Attributes:
        now: Send this as `after` to request a new check.
        after: Send this as `after` to follow the current check without causing another.
        is_checking: Whether a check is running, or is waiting for `next_at`. Any result is from an earlier one.
        next_at: When the requested check can start, if it has to wait.
        is_outdated: Whether a job has run, or a further problem has been reported, since the result.
        trouble: The error, if the last check has failed.
    """

    now: datetime
    after: datetime
    is_checking: bool
    progress: str
    next_at: datetime | None
    is_outdated: bool
    trouble: str


class CheckCache:
    """Keeps the result of the last check. An error replaces it."""

    def __init__(self, app: Reliamq, background: BackgroundTasks) -> None:
        self._app = app
        self._background = background
        self._result: CheckResult | None = None
        self._is_running = False
        self._progress = ""
        self._trouble = ""
        self._started_at = EPOCH
        self._changed_at = EPOCH
        self._paused_until = EPOCH

    def invalidate(self) -> None:
        """Mark the result as outdated after a change, and also that of a running check."""
        self._changed_at = datetime.now(UTC)

    async def get(self, params: CheckParams, user: User, overview: Overview) -> tuple[CheckState, CheckResult | None]:
        """Return the state and the last result. Start a check if one is due, and the user may cause it now."""
        now = datetime.now(UTC)
        after = params.after or (now if self._needs_check(now, overview) else self._started_at)
        is_due = not self._is_running and (self._started_at == EPOCH or self._started_at < after <= now)
        may_start = now >= self._paused_until or (user.may_change and params.after is not None)

        if is_due and may_start:
            self._is_running = True
            self._started_at = now
            await asyncio.wait([self._background.start(self._run())], timeout=WAIT_SECONDS)

        is_waiting = is_due and not may_start
        state = CheckState(
            now=datetime.now(UTC),
            after=after,
            is_checking=self._is_running or is_waiting,
            progress=self._progress,
            next_at=self._paused_until if is_waiting and not user.may_change else None,
            is_outdated=self._is_outdated(overview),
            trouble=self._trouble,
        )
        return state, self._result

    def _needs_check(self, now: datetime, overview: Overview) -> bool:
        if self._is_running:
            return self._changed_at > self._started_at
        return now >= self._paused_until or self._is_outdated(overview)

    def _is_outdated(self, overview: Overview) -> bool:
        if self._result is None:
            return False

        summary = self._result.summary
        return self._changed_at > summary.baseline.at or summary.is_outdated(overview)

    async def _run(self) -> None:
        def report_progress(text: str) -> None:
            self._progress = text

        self._trouble = ""
        try:
            with otel.quiet():
                self._result = await with_grace_period(check_all(self._app, report_progress))
        except Exception as error:  # shown on the page
            self._result = None
            self._trouble = describe_cause(error)
        finally:
            now = datetime.now(UTC)
            self._paused_until = now + max(MIN_PAUSE, PAUSE_FACTOR * (now - self._started_at))
            self._progress = ""
            self._is_running = False
