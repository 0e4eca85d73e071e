"""Connects message history to the application. The imports are late, because they load SQLAlchemy."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from typing import TYPE_CHECKING

from reliamq.app.extensions import Extension, WorkerContext
from reliamq.app.registry import Registry
from reliamq.brokers import Brokers
from reliamq.settings import Settings, TableSettings
from reliamq.stores import Databases

if TYPE_CHECKING:
    from sqlalchemy import Table

    from reliamq.history.recording.upkeep import Upkeep
    from reliamq.history.tables import Evidence

__all__ = ["HistoryExtension"]


class HistoryExtension(Extension):
    """Records what history lookups and reconciliation need to know about an application that has a database.

    Args:
        registry: The application's topics and handlers.
        create_databases: Returns a new `Databases` of the application.
        has_own_leases: Whether the user has replaced the lease store.

    Attributes:
        has_inbox: Whether transactional handlers write to `reliamq_processed`. A user's own guard may not.
    """

    def __init__(
        self, registry: Registry, create_databases: Callable[[], Databases], *, has_inbox: bool, has_own_leases: bool
    ) -> None:
        self.has_inbox = has_inbox
        self._registry = registry
        self._create_databases = create_databases
        self._has_own_leases = has_own_leases
        self._brokers: Brokers | None = None

    def tables(self, settings: TableSettings) -> Sequence[Table]:
        from reliamq.history.tables import history_tables

        return history_tables(settings).metadata.sorted_tables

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
            yield

    def relaying(self, databases: Databases) -> AbstractAsyncContextManager[object]:
        upkeep = self._create_upkeep(databases)
        return nullcontext() if upkeep is None else upkeep.running()

    def _create_upkeep(self, databases: Databases) -> Upkeep | None:
        if self._brokers is None or not databases.has_outbox:
            return None

        from reliamq.history.recording.descriptions import describe_groups
        from reliamq.history.recording.upkeep import Upkeep

        registry = self._registry
        evidence = self._evidence_by_effects(databases.settings, has_tenants=databases.has_tenants)
        groups = describe_groups(registry.topics.values(), registry.all_handlers(), evidence, databases.settings)
        return Upkeep(groups, self._brokers, self._create_databases)

    def _evidence_by_effects(self, settings: Settings, *, has_tenants: bool) -> Mapping[str, Evidence]:
        from reliamq.history.tables import Evidence

        # The leases of all tenants are in the main database, and not next to their inboxes
        has_leases = not (self._has_own_leases or settings.leases is not None or has_tenants)
        return {
            "transaction": Evidence.INBOX if self.has_inbox else Evidence.NONE,
            "lease": Evidence.LEASE if has_leases else Evidence.NONE,
            "repeatable": Evidence.NONE,
        }
