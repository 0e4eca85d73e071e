"""Starts a checkpoint monitor for each broker of a worker (S5)."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager

from reliamq.app.brokers import backend_of, each_backend
from reliamq.app.registry import GroupKey
from reliamq.checkpoints import CheckpointMonitor, KeepsCheckpoints
from reliamq.settings import Settings
from reliamq.spi import Backend
from reliamq.telemetry.health import Pulse

__all__ = ["monitoring_checkpoints"]


@asynccontextmanager
async def monitoring_checkpoints(
    settings: Settings, backend: Backend, pulses: Mapping[GroupKey, Pulse]
) -> AsyncIterator[None]:
    """Monitor the checkpoints of a worker's groups during the block, on each broker that keeps checkpoints."""
    async with AsyncExitStack() as stack:
        for broker in each_backend(backend):
            groups = {group: pulse for group, pulse in pulses.items() if backend_of(backend, group[0]) is broker}
            if not groups or not broker.capabilities.survives_restart or not isinstance(broker, KeepsCheckpoints):
                continue

            database = None
            if settings.database is not None:
                from reliamq.checkpoints.database import DatabaseCheckpoints  # it loads SQLAlchemy
                from reliamq.database import open_engine

                engine = await stack.enter_async_context(open_engine(settings.database))
                database = DatabaseCheckpoints(engine, settings.tables, broker.url)

            await stack.enter_async_context(CheckpointMonitor(broker, groups, database).running())

        yield
