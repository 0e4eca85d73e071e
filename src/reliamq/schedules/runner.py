"""Adds the due runs of schedules to the outbox while a worker runs. Each tenant gets its own runs."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from reliamq.runtime.clock import Clock
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.polling import poll
from reliamq.runtime.priority import low_priority
from reliamq.runtime.tasks import background_tasks
from reliamq.schedules.schedule import Schedule
from reliamq.settings import Settings
from reliamq.spi import ConfigurationError
from reliamq.stores import Databases

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

__all__ = ["add_due_runs", "running_schedules"]

logger = logging.getLogger("reliamq.schedules")

MAX_SLEEP_SECONDS = 30.0
"""The sleep is limited because the database's clock may step, the machine may be suspended, or a tenant be added."""
QUERY_TIMEOUT_SECONDS = 30.0
RETRY_SECONDS = 2.0


async def add_due_runs(
    schedules: Collection[Schedule], engine: AsyncEngine, settings: Settings, clock: Clock, tenant: str | None = None
) -> float | None:
    """Add the runs that are due to one outbox. See `reliamq.schedules.adding` for errors and cancellation.

    Returns:
        The seconds until the next run, or None if there are no schedules.
    """
    if not schedules:
        return None

    from reliamq.schedules.adding import Runs  # it loads SQLAlchemy

    runs = Runs(engine, settings.tables, clock)
    seconds = await runs.add_due(schedules)
    runs.update_backlogs(tenant)
    return seconds


@asynccontextmanager
async def running_schedules(
    schedules: Collection[Schedule],
    databases: Databases,
    settings: Settings,
    clock: Clock,
    is_held: Callable[[tuple[str, str]], bool],
) -> AsyncIterator[None]:
    """Add runs as they become due during the block. Database errors are logged and retried.

    A schedule gets no runs while `is_held` returns True for its topic and group.

    Raises:
        ConfigurationError: The database, the table or a permission is missing at startup. For a tenant, this is only
            logged.
    """
    if not schedules:
        yield
        return

    for schedule in schedules:
        schedule.backlogs.clear()
        schedule.is_starting = True

    delay = 0.0

    async def step() -> float:
        nonlocal delay
        active = [schedule for schedule in schedules if not is_held((schedule.topic.name, schedule.group))]
        with low_priority(when=delay == MAX_SLEEP_SECONDS):  # no run is due
            delay = await _add_to_all_outboxes(active, databases, settings, clock) if active else RETRY_SECONDS

        if len(active) < len(schedules):
            delay = min(delay, RETRY_SECONDS)
        return delay

    if not databases.has_tenants:  # an unavailable tenant must not delay the start
        try:
            delay = await step()
        except ConfigurationError:
            raise
        except Exception as error:
            _log_failure(error)
            delay = RETRY_SECONDS

    async with background_tasks(poll(step, RETRY_SECONDS, _log_failure, initial_delay=delay)):
        yield


async def _add_to_all_outboxes(
    schedules: Collection[Schedule], databases: Databases, settings: Settings, clock: Clock
) -> float:
    """Add the due runs to each outbox, and return the seconds to sleep."""
    from reliamq.schedules.adding import Runs  # it loads SQLAlchemy

    async def add(engine: AsyncEngine) -> tuple[Runs, float]:
        runs = Runs(engine, settings.tables, clock)
        async with asyncio.timeout(QUERY_TIMEOUT_SECONDS):
            seconds = await runs.add_due(schedules)
        return runs, time.monotonic() + seconds

    next_runs = []
    try:
        results = await databases.for_each(add, feature="a schedule")
        for tenant, result in results.items():
            if not isinstance(result, Exception):
                runs, next_run = result
                runs.update_backlogs(tenant)
                next_runs.append(next_run)
    finally:
        for schedule in schedules:
            schedule.is_starting = False

    if failures := [(tenant, result) for tenant, result in results.items() if isinstance(result, Exception)]:
        tenant, error = failures[0]
        logger.warning(
            "cannot add scheduled runs for %d tenants, such as '%s': %s", len(failures), tenant, summarize_error(error)
        )

    # One unavailable tenant must not make the worker poll all the others more often
    if not next_runs:
        return RETRY_SECONDS
    return min(min(next_runs) - time.monotonic(), MAX_SLEEP_SECONDS)


def _log_failure(error: Exception) -> None:
    logger.warning("cannot add scheduled runs; retrying: %s", summarize_error(error))
