"""Connects message history to the application. The imports are late, because they load SQLAlchemy."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from datetime import timedelta
from typing import TYPE_CHECKING

from reliamq.app.extensions import Extension, Listener, WorkerContext
from reliamq.app.registry import Registry
from reliamq.brokers import Brokers
from reliamq.consuming.dead_letters import BeforeRemoval
from reliamq.history.context import HistoryContext
from reliamq.settings import Settings, TableSettings
from reliamq.spi import ConfigurationError, DeadLetterRecord
from reliamq.stores import Databases, require_database
from reliamq.telemetry.registry import metrics_registry

if TYPE_CHECKING:
    from sqlalchemy import Table

    from reliamq.history.recording.descriptions import GroupDescriptions
    from reliamq.history.recording.removals import RemovalRecorder
    from reliamq.history.recording.upkeep import Upkeep
    from reliamq.history.tables import Evidence

__all__ = ["HistoryExtension"]

MIN_KEEP_MARGIN = timedelta(minutes=1)


class HistoryExtension(Extension):
    """Records what history lookups and reconciliation need to know about an application that has a database.

    Args:
        registry: The application's topics and handlers.
        create_databases: Returns a new `Databases` of the application.
        create_context: Returns what reconciliation needs from the application.
        has_own_leases: Whether the user has replaced the lease store.

    Attributes:
        has_inbox: Whether transactional handlers write to `reliamq_processed`. A user's own guard may not.
    """

    def __init__(
        self,
        registry: Registry,
        create_databases: Callable[[], Databases],
        create_context: Callable[[], HistoryContext],
        *,
        has_inbox: bool,
        has_own_leases: bool,
    ) -> None:
        self.has_inbox = has_inbox
        self._registry = registry
        self._create_databases = create_databases
        self._create_context = create_context
        self._has_own_leases = has_own_leases
        self._brokers: Brokers | None = None

    def tables(self, settings: TableSettings) -> Sequence[Table]:
        from reliamq.history.tables import history_tables

        return history_tables(settings).metadata.sorted_tables

    def check_settings(self) -> None:
        """Raise ConfigurationError if a setting of history or reconciliation cannot work."""
        databases = self._create_databases()  # it does not connect
        settings = databases.settings
        every = settings.reconcile.every

        if not databases.has_outbox and (every or settings.history.keep):
            require_database(settings, "reconcile.every" if every else "history.keep")
        if every and not settings.outbox.keep:
            raise ConfigurationError(
                "reconcile.every is set, but sent rows are not kept, so there is nothing to reconcile; "
                "set outbox.keep, such as '1d'"
            )
        if every and settings.outbox.keep < (needed := 2 * every + MIN_KEEP_MARGIN):
            raise ConfigurationError(
                f"outbox.keep is {settings.outbox.keep}, so sent rows could expire between two checks; set it to at "
                f"least {needed}, or reduce reconcile.every"
            )

    async def opened(self, brokers: Brokers, databases: Databases) -> None:
        self._brokers = brokers
        if upkeep := self._create_upkeep(databases):
            await upkeep.record_at_startup(databases)

    @asynccontextmanager
    async def running(self, worker: WorkerContext) -> AsyncIterator[None]:
        databases = worker.databases

        async with AsyncExitStack() as stack:
            if upkeep := self._create_upkeep(databases):
                await stack.enter_async_context(
                    upkeep.running(worker.groups, databases if databases.has_tenants else None)
                )
            if databases.has_outbox and worker.settings.history.keep:
                await stack.enter_async_context(self._recording_attempts(worker))
            if worker.settings.reconcile.every:
                await stack.enter_async_context(self._reconciling())
            yield

    @asynccontextmanager
    async def relaying(self, databases: Databases) -> AsyncIterator[None]:
        async with AsyncExitStack() as stack:
            if upkeep := self._create_upkeep(databases):
                await stack.enter_async_context(upkeep.running())
            if databases.settings.reconcile.every:
                await stack.enter_async_context(self._reconciling())
            yield

    @asynccontextmanager
    async def recording_removals(self) -> AsyncIterator[BeforeRemoval]:
        """Yield the function that records dropped and replayed dead letters. It connects on first use."""
        recorder: RemovalRecorder | None = None

        async def record(records: Sequence[DeadLetterRecord], *, is_replayed: bool) -> None:
            nonlocal recorder
            if recorder is None:
                databases = await stack.enter_async_context(self._create_databases())
                if not databases.has_outbox:
                    return

                from reliamq.history.recording.removals import RemovalRecorder

                recorder = RemovalRecorder(databases)
            await recorder.record(records, is_replayed=is_replayed)

        async with AsyncExitStack() as stack:
            yield record

    async def poll_gauges(self, settings: Settings) -> None:
        """Export the result of continuous reconciliation until cancelled, if metrics are being collected."""
        if settings.reconcile.every and metrics_registry.enabled:
            from reliamq.history.status import poll_status_gauges

            await poll_status_gauges(self._create_databases)

    def _reconciling(self) -> AbstractAsyncContextManager[None]:
        from reliamq.history.continuous.runner import reconciling

        return reconciling(self._create_context())

    def _recording_attempts(self, worker: WorkerContext) -> AbstractAsyncContextManager[None]:
        from reliamq.history.recording.attempts import AttemptRecorder
        from reliamq.history.recording.buffer import EventBuffer

        databases = worker.databases
        buffer = EventBuffer(databases)
        groups = self._describe_groups(databases)
        keep = worker.settings.history.keep

        recorder = AttemptRecorder(buffer, self._registry.topics, groups, keep, has_tenants=databases.has_tenants)
        worker.add_listener(Listener(attempted=recorder.record))
        return buffer.writing()

    def _create_upkeep(self, databases: Databases) -> Upkeep | None:
        if self._brokers is None or not databases.has_outbox:
            return None

        from reliamq.history.recording.upkeep import Upkeep

        return Upkeep(self._describe_groups(databases), self._brokers, self._create_databases)

    def _describe_groups(self, databases: Databases) -> GroupDescriptions:
        from reliamq.history.recording.descriptions import describe_groups

        registry = self._registry
        evidence = self._evidence_by_effects(databases.settings, has_tenants=databases.has_tenants)
        return describe_groups(registry.topics.values(), registry.all_handlers(), evidence, databases.settings)

    def _evidence_by_effects(self, settings: Settings, *, has_tenants: bool) -> Mapping[str, Evidence]:
        from reliamq.history.tables import Evidence

        # The leases of all tenants are in the main database, and not next to their inboxes
        has_leases = not (self._has_own_leases or settings.leases is not None or has_tenants)
        return {
            "transaction": Evidence.INBOX if self.has_inbox else Evidence.NONE,
            "lease": Evidence.LEASE if has_leases else Evidence.NONE,
            "repeatable": Evidence.NONE,
        }
