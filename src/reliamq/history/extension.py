"""Connects message history to the application. The imports are late, because they load SQLAlchemy."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from datetime import datetime, timedelta
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING

from reliamq.brokers import BrokerConnections, brokers_of
from reliamq.extensions import AppContext, DatabaseGauges, Extension, Listener, WorkerContext
from reliamq.history.context import HistoryContext
from reliamq.history.results import History, Reconciliation, ReconciliationStatus
from reliamq.maintenance import Job
from reliamq.parts._finding_codes import Code, with_code
from reliamq.parts.identity import is_derived_id
from reliamq.runtime.tasks import background_tasks
from reliamq.runtime.text import describe_duration
from reliamq.settings import Settings, TableSettings
from reliamq.settings.durations import as_setting
from reliamq.spi import ConfigurationError, DeadLetterRecord, Finding, Severity
from reliamq.stores import Databases
from reliamq.topics.groups import GroupKey
lazy from reliamq.consuming.dead_letters import BeforeRemoval

if TYPE_CHECKING:
    from sqlalchemy import Table

    from reliamq.history.recording.descriptions import GroupDescriptions
    from reliamq.history.recording.jobs import GroupRecorder
    from reliamq.history.recording.removals import RemovalRecorder
    from reliamq.outbox.sent import ReplayRequest
    from reliamq.stores.history_tables import Evidence

__all__ = ["HistoryExtension"]

MIN_KEEP_MARGIN = timedelta(minutes=1)
NO_OUTBOX = Finding(
    Severity.NOTE,
    "recovery",
    "database",
    "not set",
    "for an outbox",
    "This application keeps no record of its messages, so it cannot repair a loss on the broker.",
    'To make losses repairable, publish with outbox.add, and set profile = "production" in each publisher.',
    "O7",
    problem="there is no database for an outbox",
)


class HistoryExtension(Extension):
    """Records what history lookups and reconciliation need to know about an application that has a database."""

    def __init__(self, app: AppContext) -> None:
        self._app = app
        self._brokers: BrokerConnections | None = None
        self._has_checked_readiness = False

    # --- queries ---------------------------------------------------------------------------------------------------

    def snapshot(self) -> HistoryContext:
        """Return the application's current settings and declarations. It need not be open."""
        app = self._app
        backend = app.get_backend()
        return HistoryContext(
            settings=app.get_settings(),
            backend=backend,
            brokers=brokers_of(backend),
            specs=app.get_specs(),
            topics=app.topics,
            handlers=app.get_handlers(),
            databases=app.create_databases,
            opened=app.opened,
            publish=app.publish,
        )

    async def look_up(self, query: str, *, tenant: str | None, limit: int) -> History:
        """See `reliamq.Reliamq.history`."""
        from reliamq.history.lookup import look_up

        return await look_up(self.snapshot(), query, tenant=tenant, limit=limit)

    async def reconcile(
        self, *, since: datetime | timedelta, until: datetime | timedelta | None, tenant: str | None, repair: bool
    ) -> Reconciliation:
        """See `reliamq.Reliamq.reconcile`."""
        from reliamq.history.reconciliation.reconciler import reconcile

        return await reconcile(self.snapshot(), since=since, until=until, tenant=tenant, repair=repair)

    async def reconciliation_status(self) -> ReconciliationStatus | None:
        """See `reliamq.Reliamq.reconciliation_status`."""
        async with self._app.create_databases() as databases:
            if not databases.has_outbox:
                return None

            from reliamq.history.reconciliation.status import read_status

            return await read_status(databases)

    async def replay_selectively(self, tenant: str | None, request: ReplayRequest) -> int | None:
        """See `reliamq.history.resending.store.replay_selectively`."""
        from reliamq.history.resending.store import replay_selectively

        return await replay_selectively(self.snapshot(), tenant, request)

    async def find_repeats(self, records: Sequence[DeadLetterRecord], to_group: str | None) -> Mapping[int, str]:
        """See `reliamq.history.resending.dead_letters.find_repeats`."""
        from reliamq.history.resending.dead_letters import find_repeats

        return await find_repeats(self.snapshot(), records, to_group)

    async def suppress_copies(self, records: Sequence[DeadLetterRecord]) -> None:
        """See `reliamq.history.tracking.dropped_ids.suppress_copies`."""
        if follow_ups := [record for record in records if is_derived_id(record.message.id)]:
            from reliamq.history.tracking.dropped_ids import suppress_copies

            await suppress_copies(self.snapshot(), follow_ups)

    # --- hooks -----------------------------------------------------------------------------------------------------

    def tables(self, settings: TableSettings) -> Sequence[Table]:
        from reliamq.stores.history_tables import history_tables

        return history_tables(settings).metadata.sorted_tables

    def check_settings(self, settings: Settings) -> None:
        every = settings.reconcile.every

        if every and any(service.url for service in settings.services.values()):
            import_module("reliamq.history.storage.remote.client")  # raises MissingExtra
        if every or settings.history.keep:
            if settings.profile == "production" and not self._app.create_databases().has_outbox:
                raise ConfigurationError(
                    'profile = "production" needs a database, in which it keeps sent messages and their history; set '
                    "RELIAMQ_DATABASE or 'database' in reliamq.toml, or use profile = \"default\" for this application"
                )
            self._app.create_databases().require("reconcile.every" if every else "history.keep")
        if every and not settings.outbox.keep:
            raise ConfigurationError(
                "reconcile.every is set, but sent rows are not kept, so there is nothing to reconcile; "
                "set outbox.keep, such as '1d'"
            )
        if every and settings.outbox.keep < (needed := 2 * every + MIN_KEEP_MARGIN):
            raise ConfigurationError(
                f"outbox.keep is {describe_duration(settings.outbox.keep)}, so sent rows could expire between two "
                f"checks; set it to at least {as_setting(needed)}, or reduce reconcile.every"
            )

    @asynccontextmanager
    async def running(self, worker: WorkerContext) -> AsyncIterator[None]:
        async with self._recording_attempts(worker), self._checking_readiness(worker.databases):
            yield

    def relaying(self, databases: Databases) -> AbstractAsyncContextManager[None]:
        return self._checking_readiness(databases)

    def worker_jobs(self, worker: WorkerContext) -> Iterator[Job]:
        return self._common_jobs(worker.settings, self._create_recorder(worker.databases, worker))

    def relay_jobs(self, databases: Databases) -> Iterator[Job]:
        recorder = self._create_recorder(databases)
        yield from self._common_jobs(databases.settings, recorder)

        if databases.has_outbox and databases.settings.outbox.keep:
            from reliamq.history.retention.expiry import expiry_job

            yield expiry_job(self.snapshot())
            if recorder is not None:
                yield Job("group-discovery", partial(recorder.discover, self._app.topics), every=60)

    def _common_jobs(self, settings: Settings, recorder: GroupRecorder | None) -> Iterator[Job]:
        if recorder is not None:
            from reliamq.history.recording.jobs import clean_events

            yield Job("group-recording", recorder.record, every=5, at_shutdown=recorder.record)
            yield Job("history-cleaning", clean_events, every=60, initial_delay=60)

        if settings.reconcile.every:
            from reliamq.history.reconciliation.continuous.job import reconciliation_job

            yield reconciliation_job(self.snapshot())

    async def audit(self, settings: Settings) -> Sequence[Finding]:
        if not self._app.create_databases().has_outbox:
            return [with_code(NO_OUTBOX, Code.RECOVERY)] if self._app.topics else []

        from reliamq.history.reconciliation.readiness import audit_recovery

        return await audit_recovery(self.snapshot())

    def _checking_readiness(self, databases: Databases) -> AbstractAsyncContextManager[None]:
        """Warn once if a loss could not be repaired. Startup does not wait, because other services may be down."""
        if self._has_checked_readiness or not databases.has_outbox:
            return nullcontext()

        from reliamq.history.reconciliation.readiness import warn_at_startup

        self._has_checked_readiness = True
        return background_tasks(warn_at_startup(self.snapshot()), name="reliamq recovery check")

    def gauges(self, settings: Settings) -> Sequence[DatabaseGauges]:
        if not settings.reconcile.every:
            return ()

        from reliamq.history.reconciliation.status import status_gauges

        return [status_gauges(settings.tables)]

    # --- recording -------------------------------------------------------------------------------------------------

    async def record_groups(self, brokers: BrokerConnections, databases: Databases) -> None:
        """Record the application's groups at startup. The jobs of its worker and its relay keep them current."""
        self._brokers = brokers
        if recorder := self._create_recorder(databases):
            await recorder.record_at_startup(databases)

    async def record_restored(self, key: GroupKey, since: float) -> None:
        """Make reconciliation expect a removed group to handle all messages since a Unix time. Raises any error."""
        from reliamq.stores.group_table.recording import DeclaredGroup
        from reliamq.stores.group_table.store import GroupTable

        async with self._app.create_databases() as databases:
            if not databases.has_outbox:
                return

            declared_at = time.monotonic() - (time.time() - since)
            group = DeclaredGroup(key, self._describe_groups(databases)[key], declared_at, is_running=True)
            tables = databases.settings.tables
            for error in (await databases.for_each(lambda engine: GroupTable(engine, tables).restore(group))).values():
                if error is not None:
                    raise error

    @asynccontextmanager
    async def recording_removals(self) -> AsyncIterator[BeforeRemoval]:
        """Yield the function that records dropped and replayed dead letters. It connects on first use."""
        recorder: RemovalRecorder | None = None

        async def record(records: Sequence[DeadLetterRecord], *, is_replayed: bool) -> None:
            nonlocal recorder
            if recorder is None:
                databases = await stack.enter_async_context(self._app.create_databases())
                if not databases.has_outbox:
                    return

                from reliamq.history.recording.removals import RemovalRecorder

                recorder = RemovalRecorder(databases)
            await recorder.record(records, is_replayed=is_replayed)

        async with AsyncExitStack() as stack:
            yield record

    def _recording_attempts(self, worker: WorkerContext) -> AbstractAsyncContextManager[None]:
        databases = worker.databases
        if not databases.has_outbox or not worker.settings.history.keep:
            return nullcontext()

        from reliamq.history.recording.attempts import AttemptRecorder
        from reliamq.history.recording.buffer import EventBuffer

        buffer = EventBuffer(databases)
        groups = self._describe_groups(databases)
        keep = worker.settings.history.keep

        recorder = AttemptRecorder(buffer, self._app.topics, groups, keep, databases)
        worker.add_listener(Listener(attempted=recorder.record))
        return buffer.writing()

    def _create_recorder(self, databases: Databases, worker: WorkerContext | None = None) -> GroupRecorder | None:
        if self._brokers is None or not databases.has_outbox:
            return None

        from reliamq.history.recording.jobs import GroupRecorder

        return GroupRecorder(self._describe_groups(databases), self._app.get_handlers(), self._brokers, worker)

    def _describe_groups(self, databases: Databases) -> GroupDescriptions:
        from reliamq.history.recording.descriptions import describe_groups

        evidence = self._evidence_by_effects(databases)
        return describe_groups(self._app.topics.values(), self._app.get_handlers(), evidence, databases.settings)

    def _evidence_by_effects(self, databases: Databases) -> Mapping[str, Evidence]:
        from reliamq.stores.history_tables import Evidence

        # The leases of all tenants are in the main database, and not next to their inboxes
        has_leases = not (self._app.has_own_leases or databases.settings.leases is not None or databases.has_tenants)
        return {
            "transaction": Evidence.INBOX if self._app.has_inbox else Evidence.NONE,
            "lease": Evidence.LEASE if has_leases else Evidence.NONE,
            "repeatable": Evidence.NONE,
        }
