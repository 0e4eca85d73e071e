"""The jobs that maintain the history tables. The tables are optional, so their absence is not a failure."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Collection, Mapping, Sequence
from math import inf

from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.brokers import BrokerConnections, brokers_of
from reliamq.brokers.groups import Unavailable, list_groups
from reliamq.database import lacks_table
from reliamq.extensions import WorkerContext
from reliamq.handlers import Handler
from reliamq.history.recording.descriptions import GroupDescriptions
from reliamq.history.recording.events import delete_expired_events
from reliamq.history.storage.sources import Source, prepared_source
from reliamq.maintenance import JobRun
from reliamq.maintenance.deletion import delete_in_batches
from reliamq.runtime.errors import summarize_error
from reliamq.spi import ReliamqError
from reliamq.stores import Databases
from reliamq.stores.group_table.recording import DeclaredGroup, discovered_group
from reliamq.stores.group_table.store import GroupTable
from reliamq.stores.history_tables import FEATURE, is_unusable
from reliamq.stores.optional_tables import log_unavailable
from reliamq.stores.progress_table.notices import NoticeRows
from reliamq.topics.derived_ids import RepeatRisk, risks_of

__all__ = ["GroupRecorder", "clean_events"]

logger = logging.getLogger("reliamq.history")

STARTUP_TIMEOUT_SECONDS = 3.0
"""After this long, the application starts without the rows, and a worker or a relay adds them later."""
DELETE_CHUNK = 500
REFRESH_SECONDS = 60.0
"""How often unchanged groups are recorded again."""


class GroupRecorder:
    """Records the consumer groups of an open application.

    Args:
        groups: The application's groups.
        handlers: Its handlers.
        brokers: Its brokers, which know when the groups were declared.
        worker: The worker whose groups are recorded as running, if any.
    """

    def __init__(
        self,
        groups: GroupDescriptions,
        handlers: Sequence[Handler],
        brokers: BrokerConnections,
        worker: WorkerContext | None,
    ) -> None:
        self._groups = groups
        self._handlers = handlers
        self._brokers = brokers
        self._worker = worker
        self._discovered: Sequence[DeclaredGroup] = ()
        self._recorded_scope: object = None
        self._recorded_at = -inf
        self._backdated: dict[str | None, float] = {}
        self._errors: Mapping[str | None, Exception] = {}

    async def record_at_startup(self, databases: Databases) -> None:
        """Add the groups that have no rows yet. This raises no error, because the job repeats it."""
        if groups := self._declared():
            try:
                async with asyncio.timeout(STARTUP_TIMEOUT_SECONDS):
                    errors = list((await self._record_everywhere(databases, groups)).values())
            except Exception as error:
                errors = [error]

            if errors:
                logger.info("cannot update the history tables; retrying later: %s", summarize_error(errors[0]))

    async def record(self, run: JobRun) -> None:
        """Record the groups if a refresh is due, or if a group, a risk or a tenant is new."""
        groups = [*self._declared(), *self._discovered]
        tenants = None if self._worker is None else set(await self._worker.databases.tenant_names())
        scope = (len(groups), len(_describe_risks(self._handlers)), tenants)

        if scope != self._recorded_scope or time.monotonic() >= self._recorded_at + REFRESH_SECONDS:
            self._errors = await self._record_everywhere(run.databases, groups)
            self._recorded_scope = scope
            self._recorded_at = time.monotonic()

        run.errors.update(self._errors)
        if self._worker is not None:
            await self._backdate_handlers(self._worker, run.databases, tenants or ())

    async def _backdate_handlers(
        self, worker: WorkerContext, databases: Databases, tenants: Collection[str | None]
    ) -> None:
        """After a restore, a handler that looks new may have had effects at any time since the backup."""
        for tenant, since in worker.losses.restore_points().items():
            if tenant in tenants and tenant not in self._errors and self._backdated.get(tenant) != since:
                table = GroupTable(await databases.engine(tenant), databases.settings.tables)
                # A changed handler may have had leases on another server, whose effects have survived
                await table.backdate(worker.groups, since, includes_changed=databases.settings.leases is None)
                self._backdated[tenant] = since

    async def discover(self, topics: Collection[str], run: JobRun) -> None:
        """List the groups of these topics, so that `record` includes those of other services."""
        listings = await list_groups(brokers_of(self._brokers.backend), topics)
        keys = [(topic, name) for topic, listing in listings.items() for name in listing.names]
        self._discovered = [discovered_group(*key) for key in keys if key not in self._groups]

        for listing in listings.values():
            if isinstance(listing, Unavailable):
                run.record_error(ReliamqError(listing.incomplete_reason))

    def _declared(self) -> Sequence[DeclaredGroup]:
        running = () if self._worker is None else self._worker.groups
        return [
            DeclaredGroup(key, rows, declared_at, key in running)
            for key, rows in self._groups.items()
            if (declared_at := self._brokers.declared_at(key[0])) is not None
        ]

    async def _record_everywhere(
        self, databases: Databases, groups: Sequence[DeclaredGroup]
    ) -> Mapping[str | None, Exception]:
        """Write the rows in each database, and return the tenants' errors that may be transient."""

        async def write(engine: AsyncEngine) -> None:
            source = Source(None, None, engine, databases.settings.tables)
            try:
                if self._handlers:  # only handlers send follow-up messages
                    await NoticeRows(engine, source.tables).record(_describe_risks(self._handlers))
                await GroupTable(engine, source.tables).record(groups)
            except Exception as error:
                may_be_new_tenant = databases.has_tenants and lacks_table(error, "")
                if may_be_new_tenant or not is_unusable(error):
                    raise
                log_unavailable(FEATURE, engine.url, error)

        results = await databases.for_each(write)
        errors = {tenant: error for tenant, error in results.items() if error is not None}

        for tenant in [tenant for tenant, error in errors.items() if lacks_table(error, "")]:
            del errors[tenant]
            try:
                await write((await prepared_source(databases, tenant)).engine)
            except Exception as error:  # one tenant's failure must not affect the others
                if not is_unusable(error):  # otherwise the attempt to create the tables has logged it
                    errors[tenant] = error

        return errors


async def clean_events(run: JobRun) -> None:
    """Delete the expired events in every database."""

    async def delete_batch(engine: AsyncEngine) -> int:
        try:
            return await delete_expired_events(Source(None, None, engine, run.databases.settings.tables), DELETE_CHUNK)
        except Exception as error:
            if not is_unusable(error):
                raise
            if not lacks_table(error, ""):  # recording the groups creates missing tables, or reports them
                log_unavailable(FEATURE, engine.url, error)
            return 0

    await delete_in_batches(run, delete_batch, DELETE_CHUNK)


def _describe_risks(handlers: Sequence[Handler]) -> set[tuple[str, RepeatRisk]]:
    """Return each group with each risk of repeated follow-ups, by what its handlers declare and have done."""
    risks: set[tuple[str, RepeatRisk]] = set()

    for handler in handlers:
        risks.update((handler.group, risk) for risk in risks_of(handler.topic, handler.group))
        if handler.effects == "lease":
            risks.add((handler.group, RepeatRisk.LEASE))
        if handler.effects == "transaction" and handler.takes_list:
            risks.add((handler.group, RepeatRisk.LIST))

    return risks
