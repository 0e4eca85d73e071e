"""Runs a relay for each tenant, all with one publisher, and follows the list of tenants."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial

import anyio
from anyio.abc import TaskGroup

from reliamq.app.relay import relay_options
from reliamq.outbox.news import watch_schemas
from reliamq.outbox.tenant_relay import Shared, TenantRelay
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.tasks import background_tasks, end_tasks
from reliamq.settings import Settings
from reliamq.spi import Publisher
from reliamq.stores.database import outbox_in
from reliamq.telemetry.health import Pulse
from reliamq.tenancy.database import Database, TenantDatabase
from reliamq.tenancy.directory import TenantDirectory

__all__ = ["RelayOfTenants"]

logger = logging.getLogger("reliamq.tenants")
PREPARE_SECONDS = 60.0
PAUSES = {"first": 0.5, "ceiling": 10.0}


@dataclass
class _Served:
    """The state of one tenant in a relay.  relay: None until the tenant has its tables."""

    pulse: Pulse
    stop: anyio.Event = field(default_factory=anyio.Event)
    relay: TenantRelay | None = None


class RelayOfTenants:
    """Sends the outboxes of all tenants.  pulse: says that it is ready unless no tenant at all can be served."""

    def __init__(self, sites: TenantDirectory, settings: Settings) -> None:
        self._sites, self._settings, self._sending = sites, settings, asyncio.Lock()
        self._served: dict[TenantDatabase, _Served] = {}
        self._watching: dict[Database, asyncio.Task[None]] = {}
        self.pulse: Pulse = _PulseOfAll(self._served)

    async def run(self, publisher: Publisher, stop: anyio.Event) -> None:
        """Send messages until `stop` is set; see `reliamq.outbox.Relay.run`.  A tenant's errors are logged."""
        try:
            async with anyio.create_task_group() as tasks:
                async with background_tasks(self._sites.keep_current(partial(self._follow, publisher, tasks))):
                    await stop.wait()
                for served in self._served.values():
                    served.stop.set()
        finally:
            with anyio.CancelScope(shield=True):
                await end_tasks(self._watching.values())

    def _follow(self, publisher: Publisher, tasks: TaskGroup) -> None:
        """Start the relays of new tenants, and let those of former tenants finish their batches."""
        listed = set(self._sites.current.values())
        for site in self._served.keys() - listed:
            logger.info("tenant '%s' is not listed as before, so its outbox is left as it is", site.tenant.name)
            self._served.pop(site).stop.set()
        for database in [one for one in self._watching if not one.tenants]:
            self._watching.pop(database).cancel()
        for site in listed - self._served.keys():
            self._served[site] = _Served(Pulse(f"tenant '{site.tenant.name}'"))
            tasks.start_soon(self._serve, site, self._served[site], publisher)
        self.pulse.trouble = "it cannot list the tenants" if self._sites.fault and not listed else None

    async def _serve(self, site: TenantDatabase, served: _Served, publisher: Publisher) -> None:
        pause = RetryDelay(**PAUSES)
        while not served.stop.is_set():
            try:
                if await _prepared(site, served.stop):
                    await self._relay(site, served, publisher)
            except Exception as error:  # whatever is wrong with one tenant, such as a row, the others go on
                logger.warning("tenant '%s': its relay waits: %s", site.tenant.name, summarize_error(error))
                served.pulse.trouble = "it waits for the database or the broker"
                with anyio.move_on_after(pause.longer()):
                    await served.stop.wait()

    async def _relay(self, site: TenantDatabase, served: _Served, publisher: Publisher) -> None:
        database, settings = site.database, self._settings
        shared = Shared(self._sending, database.turns, lambda: database.tenants)
        store, options = outbox_in(await site.engine(), settings, has_tenants=True), relay_options(settings)
        served.relay = TenantRelay(store, publisher, site.tenant.name, shared, pulse=served.pulse, **options)
        if site.tenant.schema is not None and database not in self._watching:
            wake = partial(self._wake, database)
            watching = watch_schemas(await database.engine(), settings.tables, settings.relay.poll, wake)
            self._watching[database] = asyncio.create_task(watching)
        await served.relay.run(served.stop)

    def _wake(self, database: Database, schema: str) -> None:
        for site, served in self._served.items():
            if site.tenant.schema == schema and site.database is database and served.relay is not None:
                served.relay.wake()


async def _prepared(site: TenantDatabase, stop: anyio.Event) -> bool:
    """Give a new tenant its tables and return True, or return False as soon as `stop` is set."""

    async def prepare() -> None:
        async with site.database.turns, asyncio.timeout(PREPARE_SECONDS):
            await site.prepare()

    preparing, stopping = asyncio.create_task(prepare()), asyncio.create_task(stop.wait())
    try:
        await asyncio.wait([preparing, stopping], return_when=asyncio.FIRST_COMPLETED)
    finally:
        with anyio.CancelScope(shield=True):
            await end_tasks([preparing, stopping])
    if not preparing.cancelled():
        preparing.result()
    return not stop.is_set()


class _PulseOfAll(Pulse):
    """Is not ready only if no tenant is, because a process that is not ready is taken from the other tenants too."""

    def __init__(self, served: dict[TenantDatabase, _Served]) -> None:
        super().__init__("the relay")
        self._served = served

    def why_not_ready(self) -> Iterator[str]:
        own = list(super().why_not_ready())
        reasons = [next(one.pulse.why_not_ready(), None) for one in self._served.copy().values()]
        yield from own
        if not own and reasons and all(reasons):
            yield f"{self.label}: it serves no tenant; for example {reasons[0]}"
