"""Reports each loss of a database once, however many detectors notice it, and warns if a detector cannot work."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from math import inf

from reliamq.parts.data_loss import REPORT_INTERVAL_SECONDS, DatabaseLoss, report_database_loss
from reliamq.runtime.errors import summarize_error
from reliamq.topics.groups import GroupKey

__all__ = ["DatabaseLossReporter", "DetectorFailures", "LossReporters"]

logger = logging.getLogger("reliamq.checkpoints")


class DatabaseLossReporter:
    """Logs data loss in one database. A loss that closely follows another is logged after a delay.

    Args:
        tenant: The tenant whose tables are monitored, or None.

    Attributes:
        explanations: Each returns whether a process with another database has written a group's checkpoint.
        survived_until: The newest `DatabaseLoss.survived_until` of all detectors of the latest loss, or 0.
    """

    def __init__(self, tenant: str | None = None) -> None:
        self.explanations: list[Callable[[GroupKey], Awaitable[bool]]] = []
        self.survived_until = 0.0
        self._tenant = tenant
        self._noticed_at = -inf
        self._logged_at = -inf
        self._pending: Callable[[], None] | None = None
        self._timer: asyncio.TimerHandle | None = None

    async def is_shared(self, group: GroupKey) -> bool:
        """Return whether a database is behind a group's checkpoint without having lost data."""
        return bool(self.explanations) and await self.explanations[-1](group)

    def report(self, loss: DatabaseLoss) -> None:
        """Log a loss, unless the lost write is older than the previous report."""
        now = time.monotonic()
        if now - loss.age_seconds <= self._noticed_at:
            self.survived_until = max(self.survived_until, loss.survived_until or 0.0)
            return

        self.survived_until = loss.survived_until or 0.0
        self._noticed_at = now
        if self._pending is not None:
            return

        self._pending = partial(report_database_loss, logger, loss, tenant=self._tenant)
        # Not a `LogThrottle`, which would drop the report of a distinct loss
        delay = self._logged_at + REPORT_INTERVAL_SECONDS - now
        if delay > 0:
            self._timer = asyncio.get_running_loop().call_later(delay, self.flush)
        else:
            self.flush()

    def flush(self) -> None:
        """Log the delayed report now, if there is one."""
        if self._timer is not None:
            self._timer.cancel()
        if self._pending is not None:
            self._pending()
            self._pending = None
            self._logged_at = time.monotonic()


class LossReporters:
    """The reporter of each database. A worker and a relay in one process share them, and so report a loss once."""

    def __init__(self) -> None:
        self._by_tenant: dict[str | None, DatabaseLossReporter] = {}

    def of(self, tenant: str | None) -> DatabaseLossReporter:
        """Return the reporter of a tenant's database, or for None that of the main database."""
        return self._by_tenant.setdefault(tenant, DatabaseLossReporter(tenant))

    @contextmanager
    def explained_by(self, is_shared: Callable[[GroupKey], Awaitable[bool]]) -> Iterator[None]:
        """During the block, report no loss of the main database for a group that another database shares."""
        explanations = self.of(None).explanations
        explanations.append(is_shared)
        try:
            yield
        finally:
            explanations.remove(is_shared)

    def restore_points(self) -> dict[str | None, float]:
        """Return the time to which each database has gone back in its latest loss, by tenant."""
        return {tenant: its.survived_until for tenant, its in self._by_tenant.items() if its.survived_until}

    def flush(self) -> None:
        """Log the delayed reports now."""
        for reporter in self._by_tenant.values():
            reporter.flush()


class DetectorFailures:
    """The actions of a detector that are failing. Each is logged as a warning once, until it has succeeded again.

    Args:
        tolerated: How many consecutive failures cause no warning, because a reconnect usually ends them.
    """

    def __init__(self, *, tolerated: int = 0) -> None:
        self._tolerated = tolerated
        self.counts = Counter[str]()

    def add(self, action: str, error: Exception) -> None:
        """Log that an action has failed."""
        level = logging.WARNING if self.counts[action] == self._tolerated else logging.DEBUG
        logger.log(level, "cannot %s, so a restore may go unnoticed: %s", action, summarize_error(error))
        self.counts[action] += 1

    def discard(self, action: str) -> None:
        """Note that an action has succeeded."""
        self.counts.pop(action, None)
