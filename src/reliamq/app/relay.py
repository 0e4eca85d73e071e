"""Connects the relays of an application to its brokers, its extensions, its health checks and its traces."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import anyio

from reliamq.app.features import Features
from reliamq.app.registry import Registry
from reliamq.brokers import Brokers, OpenPublisher
from reliamq.durability.reporting import LossReporters
from reliamq.maintenance import MaintenanceRunner
from reliamq.monitoring import HealthMonitor, Listener, observe_publisher
from reliamq.spi import Backend, Publisher
from reliamq.stores import Databases, OutboxOpener, require_database
from reliamq.telemetry import otel
from reliamq.telemetry.publishing import traced
from reliamq.telemetry.redaction import Redactor

__all__ = ["run_relays"]


async def run_relays(
    databases: Databases,
    open_outbox: OutboxOpener,
    *,
    registry: Registry,
    features: Features,
    maintenance: MaintenanceRunner,
    brokers: Brokers,
    connect: OpenPublisher,
    health: HealthMonitor,
    reporters: LossReporters,
    stop: anyio.Event,
) -> None:
    """Relay messages until `stop` is set. See `reliamq.Reliamq.run_relay`."""
    from reliamq.durability.relay import RelayCheckpoints
    from reliamq.outbox.rejections import error_privacy  # it loads SQLAlchemy

    settings = databases.settings
    own_topics = [name for name, topic in registry.topics.items() if topic.foreign is None]
    checkpoints = RelayCheckpoints(brokers, databases, own_topics, reporters)

    @asynccontextmanager
    async def connect_and_trace(backend: Backend) -> AsyncIterator[Publisher]:
        async with connect(backend) as publisher:
            listener = Listener(published=lambda batch: checkpoints.record(batch.messages))
            observed = observe_publisher(publisher, backend.name, [listener])
            yield traced(observed, backend.name, continues=settings.traces == "continue")

    @asynccontextmanager
    async def publishing() -> AsyncIterator[Publisher]:
        from reliamq.outbox.wakeup import is_turned_off, listening  # it loads SQLAlchemy

        async with AsyncExitStack() as stack:
            is_required = settings.relay.listen
            if is_required or (settings.database and not is_turned_off(settings.relay)):
                url = require_database(settings, "the outbox")
                await stack.enter_async_context(listening(url, settings.tables, is_required=is_required))

            publisher = await stack.enter_async_context(brokers.open_relay_publisher(connect_and_trace, stop))
            yield await stack.enter_async_context(features.wrap_relay_publisher(publisher, waits=False))

    sensitive_topics = {name for name, topic in registry.topics.items() if topic.sensitive}
    privacy = error_privacy(Redactor(registry.redactors), sensitive_topics)

    async with AsyncExitStack() as stack:
        await stack.enter_async_context(maintenance.connected(brokers))
        with otel.quiet():
            for extension in features.extensions:
                await stack.enter_async_context(extension.relaying(databases))

        jobs = [job for extension in features.extensions for job in extension.relay_jobs(databases)]
        await stack.enter_async_context(maintenance.running(jobs))

        relays = databases.relays(open_outbox)
        await stack.enter_async_context(health.running([relays.health], stop))
        with privacy, otel.quiet():  # `quiet` keeps the relay's statements out of traces
            async with checkpoints.running():
                await relays.run(publishing(), stop)
