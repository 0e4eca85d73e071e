"""Runs a relay for each tenant, all on one publisher, and starts and stops relays as the list of tenants changes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from functools import partial

import anyio
from anyio.abc import TaskGroup
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.outbox import SqlOutboxStore
from reliamq.outbox.wakeup import locate
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.tasks import background_tasks, end_tasks, run_until
from reliamq.runtime.waits import Reason, Wait
from reliamq.settings import Settings
from reliamq.spi import Publisher
from reliamq.stores import relay_options
from reliamq.stores.relay_store import WithoutCleaning
from reliamq.telemetry.health import ComponentHealth
from reliamq.tenancy.database import TenantDatabase
from reliamq.tenancy.directory import TenantDirectory
from reliamq.tenancy.listing import location_of
from reliamq.tenancy.pools import DatabasePools
from reliamq.tenancy.schema_watcher import watch_schemas
from reliamq.tenancy.tenant_relay import RelayLimits, TenantRelay

__all__ = ["TenantRelays"]

logger = logging.getLogger("reliamq.tenants")

PREPARE_TIMEOUT_SECONDS = 60.0
COUNT_TIMEOUT_SECONDS = 5.0
RETRY_DELAYS = {"first": 0.5, "ceiling": 10.0}


@dataclass
class _RelayState:
    """The state of one tenant's relay. `relay` is None until the tenant's tables exist."""

    health: ComponentHealth
    stop: anyio.Event = field(default_factory=anyio.Event)
    relay: TenantRelay | None = None


class TenantRelays:
    """Relays the outboxes of all tenants. A tenant's errors are logged, and its relay is restarted.

    Args:
        directory: The tenants. `run` refreshes it.
        settings: The application's settings.
        create_store: Returns the outbox store for a tenant's engine.

    Attributes:
        health: The combined health, which is ready unless the relays of all tenants fail.
    """

    def __init__(
        self, directory: TenantDirectory, settings: Settings, create_store: Callable[[AsyncEngine], SqlOutboxStore]
    ) -> None:
        self._directory = directory
        self._settings = settings
        self._create_store = create_store
        self._send_lock = asyncio.Lock()
        self._states: dict[TenantDatabase, _RelayState] = {}
        self._schema_watchers: dict[DatabasePools, asyncio.Task[None]] = {}
        self.health: ComponentHealth = _CombinedHealth(self._states)

    async def run(self, publishing: AbstractAsyncContextManager[Publisher], stop: anyio.Event) -> None:
        """See `reliamq.stores.Relays.run`."""
        async with publishing as publisher:
            try:
                await self._run_relays(publisher, stop)
            finally:
                with anyio.CancelScope(shield=True):
                    await end_tasks(self._schema_watchers.values())

    async def _run_relays(self, publisher: Publisher, stop: anyio.Event) -> None:
        async with anyio.create_task_group() as tasks:
            async with background_tasks(
                self._directory.refresh_periodically(partial(self._reconcile, publisher, tasks))
            ):
                await stop.wait()

            for state in self._states.values():
                state.stop.set()

    def _reconcile(self, publisher: Publisher, tasks: TaskGroup) -> None:
        """Start the relays of new tenants, and let those of removed tenants finish their batches."""
        listed = set(self._directory.current.values())

        for tenant_db in self._states.keys() - listed:
            logger.info("tenant '%s' was removed or changed; no longer relaying its old outbox", tenant_db.tenant.name)
            self._states.pop(tenant_db).stop.set()

        for unused in [database for database in self._schema_watchers if not database.tenant_count]:
            self._schema_watchers.pop(unused).cancel()

        for tenant_db in listed - self._states.keys():
            state = _RelayState(ComponentHealth(f"tenant '{tenant_db.tenant.name}'"))
            self._states[tenant_db] = state
            tasks.start_soon(self._supervise, tenant_db, state, publisher)

        self.health.waits.replace(Reason.TENANTS_UNLISTED if self._directory.refresh_error and not listed else None)

    async def _supervise(self, tenant_db: TenantDatabase, state: _RelayState, publisher: Publisher) -> None:
        delay = RetryDelay(**RETRY_DELAYS)

        while not state.stop.is_set():
            try:
                await run_until(state.stop, _prepare(tenant_db))
                if not state.stop.is_set():
                    await self._relay(tenant_db, state, publisher)
            except Exception as error:  # one tenant's failure, such as a corrupt row, must not affect the others
                logger.warning("tenant '%s': relay failed; retrying: %s", tenant_db.tenant.name, summarize_error(error))
                state.health.waits.replace(Reason.RELAY_OUTAGE)
                with anyio.move_on_after(delay.longer()):
                    await state.stop.wait()

        if tenant_db not in self._states:
            await self._report_unsent(tenant_db)

    async def _report_unsent(self, tenant_db: TenantDatabase) -> None:
        """Warn if a tenant that was removed or moved leaves messages in an outbox that is no longer relayed."""
        name = tenant_db.tenant.name
        relayed = {location_of(listed.tenant, self._settings) for listed in self._states}
        if location_of(tenant_db.tenant, self._settings) in relayed:
            return

        try:
            async with asyncio.timeout(COUNT_TIMEOUT_SECONDS):
                store = self._create_store(await tenant_db.engine())
                status = await store.status()
                unsent = status.waiting + status.parked + await store.later()
        except Exception as error:  # its tables may have been dropped
            logger.warning(
                "tenant '%s': cannot check whether its old outbox is empty: %s", name, summarize_error(error)
            )
            return

        if unsent:
            logger.warning(
                "tenant '%s' was removed or moved, but its old outbox has unsent messages (%d); unless they have moved "
                "too, list the tenant again until they are sent",
                name,
                unsent,
            )

    async def _relay(self, tenant_db: TenantDatabase, state: _RelayState, publisher: Publisher) -> None:
        database = tenant_db.database
        settings = self._settings

        shared = RelayLimits(self._send_lock, database.background_slots, lambda: database.tenant_count)
        engine = await tenant_db.engine()
        store = WithoutCleaning(self._create_store(engine))
        name = tenant_db.tenant.name
        location = locate(engine.url, tenant_db.tenant.schema)
        options = relay_options(settings)
        state.relay = TenantRelay(store, publisher, name, location, shared, pulse=state.health, **options)

        if tenant_db.tenant.schema is not None and database not in self._schema_watchers:
            wake = partial(self._wake, database)
            watching = watch_schemas(await database.engine(), settings.tables, settings.relay.poll, wake)
            self._schema_watchers[database] = asyncio.create_task(watching)

        await state.relay.run(state.stop)

    def _wake(self, database: DatabasePools, schema: str) -> None:
        for tenant_db, state in self._states.items():
            if tenant_db.tenant.schema == schema and tenant_db.database is database and state.relay is not None:
                state.relay.wake()


async def _prepare(tenant_db: TenantDatabase) -> None:
    """Create a new tenant's tables."""
    async with tenant_db.database.background_slots, asyncio.timeout(PREPARE_TIMEOUT_SECONDS):
        await tenant_db.prepare()


class _CombinedHealth(ComponentHealth):
    """Ready as long as one tenant is, because an unready process is taken out of service for all tenants."""

    def __init__(self, states: dict[TenantDatabase, _RelayState]) -> None:
        super().__init__("the relay")
        self._states = states

    def current_waits(self) -> list[Wait]:
        waits = super().current_waits()
        tenant_waits = [state.health.unready_wait() for state in self._states.copy().values()]
        if tenant_waits and all(tenant_waits) and (example := tenant_waits[0]) is not None:
            waits.append(Wait(self.label, Reason.NO_TENANT_SERVED, example.description))
        return waits
