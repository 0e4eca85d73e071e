"""Starts a worker's monitors, which detect that a broker or a database has lost data (S5)."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

from reliamq.brokers import Brokers
from reliamq.brokers.composite import members_of
from reliamq.durability.checkpoints import CheckpointMonitor
from reliamq.durability.commits import CommitVerifier
from reliamq.durability.recent_losses import RecentLosses
from reliamq.durability.reporting import LossReporters
from reliamq.runtime.tasks import background_tasks
from reliamq.settings import Settings
from reliamq.spi import Backend, EffectGuard, KeepsCheckpoints
from reliamq.stores import Databases
from reliamq.telemetry.health import ComponentHealth
from reliamq.topics.groups import GroupKey

__all__ = ["monitoring_checkpoints"]


@asynccontextmanager
async def monitoring_checkpoints(
    settings: Settings,
    brokers: Brokers,
    databases: Databases,
    components: Sequence[tuple[Backend, GroupKey, ComponentHealth]],
    *,
    groups_with_inbox: Collection[GroupKey],
    transactions: EffectGuard | None,
    reporters: LossReporters,
    losses: RecentLosses,
) -> AsyncIterator[None]:
    """Monitor the checkpoints of a worker's groups, and the commits of its handlers, during the block.

    Args:
        settings: The application's settings.
        brokers: The application's brokers. Those without checkpoints are skipped.
        databases: The application's databases.
        components: The health state of each consumer, with its single broker and its group.
        groups_with_inbox: The groups that keep processed ids or leases in the application's database.
        transactions: The guard of transactional handlers, if there are any.
        reporters: Log a loss of a database.
        losses: Is given the monitors and the main database.
    """
    durable_brokers = [
        broker
        for backend in brokers.backends()
        for broker in members_of(backend)
        if broker.capabilities.survives_restart
    ]

    async with AsyncExitStack() as stack:
        stack.callback(reporters.flush)

        for broker in durable_brokers:
            groups = {group: component for member, group, component in components if member is broker}
            if not groups or not isinstance(broker, KeepsCheckpoints):
                continue

            database = None
            if settings.database is not None:
                from reliamq.stores.lock_table.checkpoints import DatabaseCheckpoints  # it loads SQLAlchemy

                engine = await databases.loop_engine("a checkpoint")
                database = DatabaseCheckpoints(engine, settings.tables, broker.url)
                losses.main = DatabaseCheckpoints(engine, settings.tables)

            monitor = CheckpointMonitor(broker, groups, database, groups_with_inbox, reporters.of(None))
            losses.monitors.append(monitor)
            await stack.enter_async_context(monitor.running())

        if durable_brokers and transactions is not None:
            verifier = CommitVerifier(databases, transactions, reporters)
            await stack.enter_async_context(background_tasks(verifier.run(), name="reliamq commits"))

        yield
