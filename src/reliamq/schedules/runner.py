"""Adds the runs of an application's schedules to its outbox, beside a worker.  With tenants, each has its own runs."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING

from reliamq.app.registry import Registry
from reliamq.runtime.clock import Clock
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.tasks import background_tasks
from reliamq.settings import Settings
from reliamq.spi import ConfigurationError
from reliamq.stores.leases import database_of

if TYPE_CHECKING:  # they load SQLAlchemy
    from sqlalchemy.ext.asyncio import AsyncEngine

    from reliamq.tenancy.database import TenantDatabase
    from reliamq.tenancy.directory import TenantDirectory

__all__ = ["add_due_runs", "keeping_schedules"]

logger = logging.getLogger("reliamq.schedules")
LOOK_SECONDS = 30.0
"""The longest sleep, because the database's clock may be set, a machine may be suspended, and tenants may be new."""
ANSWER_SECONDS, AGAIN_SECONDS = 30.0, 2.0


async def add_due_runs(registry: Registry, engine: AsyncEngine, settings: Settings, clock: Clock) -> float | None:
    """Add the runs that are due now, and return the seconds until the next run; None if there is no schedule.

    See `reliamq.schedules.adding.Runs.add_due` for errors and cancellation.
    """
    if not registry.schedules:
        return None
    from reliamq.schedules.adding import Runs

    return await Runs(engine, settings.tables, clock).add_due(registry.schedules.values())


@asynccontextmanager
async def keeping_schedules(
    registry: Registry, settings: Settings, sites: TenantDirectory | None, clock: Clock
) -> AsyncIterator[None]:
    """Add runs when they are due, during the block.  While the database is away, this logs it and tries again.

    Raises ConfigurationError at the start if there is no database, no table or no right.  A tenant's errors are logged.
    """
    for schedule in registry.schedules.values():
        schedule.backlog.reset()

    add = partial(add_due_runs, registry, settings=settings, clock=clock)
    async with AsyncExitStack() as stack:
        if registry.schedules and sites is not None:
            await stack.enter_async_context(background_tasks(_repeat(partial(_for_tenants, add, sites), 0)))
        elif registry.schedules:
            from reliamq.database import open_engine

            engine = await stack.enter_async_context(open_engine(database_of(settings, "a schedule")))
            seconds = await _tried(partial(add, engine), raises=(ConfigurationError,))
            await stack.enter_async_context(background_tasks(_repeat(partial(_tried, partial(add, engine)), seconds)))
        yield


async def _repeat(turn: Callable[[], Awaitable[float]], seconds: float) -> None:
    """Call `turn` after `seconds`, and again after the seconds that it returns, until cancelled."""
    while True:
        await asyncio.sleep(min(seconds, LOOK_SECONDS))
        seconds = await turn()


async def _tried(add: Callable[[], Awaitable[float | None]], raises: tuple[type[Exception], ...] = ()) -> float:
    """Return the seconds until the next try.  An error is logged, unless it is among `raises`."""
    try:
        async with asyncio.timeout(ANSWER_SECONDS):
            return await add() or 0
    except raises:
        raise
    except Exception as error:  # whatever it is, the schedules must not end while the worker goes on
        logger.warning("the schedules wait: %s", summarize_error(error))
        return AGAIN_SECONDS


async def _for_tenants(add: Callable[[AsyncEngine], Awaitable[float | None]], sites: TenantDirectory) -> float:
    """Add the due runs of each tenant, and return the seconds until the next try."""
    from reliamq.tenancy.directory import on_each

    async def next_run_at(site: TenantDatabase) -> float:
        return (await add(await site.engine()) or 0) + time.monotonic()

    await sites.asked.wait()
    results = await on_each(sites.current.values(), next_run_at)
    if failed := {name: one for name, one in results.items() if isinstance(one, Exception)}:
        name, error = next(iter(failed.items()))
        logger.warning("the schedules of %d tenants wait, such as '%s': %s", len(failed), name, summarize_error(error))
    # One tenant that is away must not make all others look more often
    moments = [one for one in results.values() if not isinstance(one, Exception)]
    return min(moments) - time.monotonic() if moments else AGAIN_SECONDS
