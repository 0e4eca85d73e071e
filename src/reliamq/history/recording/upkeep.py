"""Records an application's groups at startup, and maintains its history tables while a worker or a relay runs.

Nothing here raises an error or delays startup for long, because the tables are optional.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from functools import partial
from math import inf

import anyio
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.brokers import Brokers
from reliamq.brokers.groups import list_groups
from reliamq.database import lacks_table
from reliamq.handlers import Handler
from reliamq.history.recording.descriptions import GroupDescriptions
from reliamq.history.recording.events import delete_expired_events
from reliamq.history.recording.risks import describe_risks, record_risks
from reliamq.history.storage.sources import Source, prepared_source
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.polling import poll
from reliamq.runtime.tasks import background_tasks
from reliamq.stores import Databases
from reliamq.stores.group_table.recording import DeclaredGroup, discovered_group
from reliamq.stores.group_table.store import GroupTable
from reliamq.stores.history_tables import FEATURE, is_unusable
from reliamq.stores.optional_tables import log_unavailable
from reliamq.topics.groups import GroupKey

__all__ = ["Upkeep"]

logger = logging.getLogger("reliamq.history")

STARTUP_TIMEOUT_SECONDS = 3.0
"""After this long, the application starts without the rows, and a worker or a relay adds them later."""
SHUTDOWN_TIMEOUT_SECONDS = 3.0
ROUND_SECONDS = 60.0
ROUND_TIMEOUT_SECONDS = 120.0
TICK_SECONDS = 5.0
"""How soon a round follows when a tenant is added, or an unavailable broker has declared its groups."""


class Upkeep:
    """Maintains the history tables of an open application.

    Args:
        groups: The application's groups.
        handlers: Its handlers.
        brokers: Its brokers, which know when the groups were declared.
        create_databases: Returns a new `Databases` of the application.
    """

    def __init__(
        self,
        groups: GroupDescriptions,
        handlers: Sequence[Handler],
        brokers: Brokers,
        create_databases: Callable[[], Databases],
    ) -> None:
        self._groups = groups
        self._handlers = handlers
        self._brokers = brokers
        self._create_databases = create_databases
        self._sighted: Sequence[DeclaredGroup] = ()
        self._is_failing = False

    async def record_at_startup(self, databases: Databases) -> None:
        """Add the groups that have no rows yet."""
        if groups := self._declared(running=()):
            await self._run(nullcontext(databases), partial(self._record, groups=groups), STARTUP_TIMEOUT_SECONDS)

    @asynccontextmanager
    async def running(self, running: Collection[GroupKey] = (), shared: Databases | None = None) -> AsyncIterator[None]:
        """Refresh the groups and delete expired events every minute during the block.

        Args:
            running: The groups whose handlers this process runs.
            shared: Databases whose list of tenants is refreshed in the background. Without them, each round connects
                anew, so that no connection stays open.
        """
        has_recorded = asyncio.Event()
        last_scope: object = None
        last_round = -inf
        known_risks = describe_risks(self._handlers)

        def connect() -> AbstractAsyncContextManager[Databases]:
            return self._create_databases() if shared is None else nullcontext(shared)

        async def tick() -> None:
            nonlocal last_scope, last_round
            groups = [*self._declared(running), *self._sighted]
            risks = describe_risks(self._handlers)
            scope = (len(groups), len(risks), None if shared is None else set(await shared.tenant_names()))
            if scope == last_scope and time.monotonic() < last_round + ROUND_SECONDS:
                return

            async def maintain(source: Source) -> None:
                await self._record(source, groups)
                if last_scope is not None:  # a process that has just started has more urgent work
                    await delete_expired_events(source)

            await self._run(connect(), maintain, ROUND_TIMEOUT_SECONDS)
            last_scope = scope
            last_round = time.monotonic()
            has_recorded.set()

        async with background_tasks(poll(tick, TICK_SECONDS), name="reliamq history"):
            yield
            with anyio.move_on_after(SHUTDOWN_TIMEOUT_SECONDS):  # even a short run records its handlers
                await has_recorded.wait()
                if describe_risks(self._handlers) != known_risks:
                    await tick()

    def listing_groups(self, topics: Collection[str]) -> AbstractAsyncContextManager[None]:
        """List the groups of these topics every minute during the block, so that `running` records those of others."""

        async def refresh() -> None:
            listings = await list_groups(self._brokers, topics)
            keys = [(topic, name) for topic, listing in listings.items() for name in listing.names]
            self._sighted = [discovered_group(*key) for key in keys if key not in self._groups]

        def log_error(error: Exception) -> None:
            logger.warning("cannot list the consumer groups; retrying later: %s", summarize_error(error))

        return background_tasks(poll(refresh, ROUND_SECONDS, log_error), name="reliamq group listing")

    async def _record(self, source: Source, groups: Sequence[DeclaredGroup]) -> None:
        await record_risks(source, self._handlers)
        await GroupTable(source.engine, source.tables).record(groups)

    def _declared(self, running: Collection[GroupKey]) -> Sequence[DeclaredGroup]:
        return [
            DeclaredGroup(key, rows, declared_at, key in running)
            for key, rows in self._groups.items()
            if (declared_at := self._brokers.declared_at(key[0])) is not None
        ]

    async def _run(
        self,
        connecting: AbstractAsyncContextManager[Databases],
        work: Callable[[Source], Awaitable[None]],
        seconds: float,
    ) -> None:
        """Call `work` for each of the application's databases, and log the first error."""
        try:
            async with connecting as databases, asyncio.timeout(seconds):
                errors = await _for_each_source(databases, work)
        except Exception as error:  # the workers and the relay report an outage of the database themselves
            errors = [error]

        if errors and not self._is_failing:
            logger.info("cannot update the history tables; retrying later: %s", summarize_error(errors[0]))
        self._is_failing = bool(errors)


async def _for_each_source(databases: Databases, work: Callable[[Source], Awaitable[None]]) -> Sequence[Exception]:
    """Call `work` for the tables of each tenant, and return the errors that may be transient."""

    async def run(engine: AsyncEngine) -> None:
        try:
            await work(Source(None, None, engine, databases.settings.tables))
        except Exception as error:
            may_be_new_tenant = databases.has_tenants and lacks_table(error, "")
            if may_be_new_tenant or not is_unusable(error):
                raise
            log_unavailable(FEATURE, engine.url, error)

    errors: list[Exception] = []
    for tenant, result in (await databases.for_each(run)).items():
        if result is None:
            continue
        if not lacks_table(result, ""):
            errors.append(result)
            continue

        try:
            await work(await prepared_source(databases, tenant))
        except Exception as error:  # one tenant's failure must not affect the others
            if not is_unusable(error):  # otherwise the attempt to create the tables has logged it
                errors.append(error)

    return errors
