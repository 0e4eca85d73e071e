"""Connects the relays of an application to its brokers, its extensions, its health checks and its traces."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from functools import partial

import anyio

from reliamq.app.features import Features
from reliamq.app.registry import Registry
from reliamq.brokers import Brokers, OpenPublisher
from reliamq.brokers.composite import members_of
from reliamq.durability.reporting import LossReporters
from reliamq.maintenance import MaintenanceRunner
from reliamq.monitoring import HealthMonitor, Listener, observe_publisher
from reliamq.settings import Settings, masked
from reliamq.spi import Backend, Publisher
from reliamq.stores import Databases, OutboxOpener, require_database
from reliamq.telemetry import otel
from reliamq.telemetry.publishing import traced
from reliamq.telemetry.redaction import Redactor

__all__ = ["run_relays"]

Publishing = AbstractAsyncContextManager[Publisher]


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
    may_stand_by: bool,
    stop: anyio.Event,
) -> None:
    """Relay messages until `stop` is set. See `reliamq.Reliamq.run_relay`."""
    from reliamq.durability.relay import RelayCheckpoints
    from reliamq.outbox.rejections import error_privacy  # it loads SQLAlchemy
    from reliamq.outbox.standby import run_when_elected
    from reliamq.outbox.wakeup import is_turned_off

    settings = databases.settings
    own_topics = [name for name, topic in registry.topics.items() if topic.foreign is None]
    checkpoints = RelayCheckpoints(brokers, databases, own_topics, reporters)
    relays = databases.relays(open_outbox)

    @asynccontextmanager
    async def connect_and_trace(backend: Backend) -> AsyncIterator[Publisher]:
        async with connect(backend) as publisher:
            listener = Listener(published=lambda batch: checkpoints.record(batch.messages))
            observed = observe_publisher(publisher, backend.name, [listener])
            yield traced(observed, backend.name, continues=settings.traces == "continue")

    @asynccontextmanager
    async def open_publisher() -> AsyncIterator[Publisher]:
        async with (
            brokers.open_relay_publisher(connect_and_trace, stop) as publisher,
            features.wrap_relay_publisher(publisher, waits=False) as wrapped,
        ):
            yield wrapped

    async def relay(publishing: Publishing, until: anyio.Event, must_listen: bool) -> None:
        jobs = [job for extension in features.extensions for job in extension.relay_jobs(databases)]
        async with maintenance.connected(brokers), maintenance.running(jobs), checkpoints.running():
            await relays.run(_with_listener(publishing, settings, must_listen or settings.relay.listen), until)

    sensitive_topics = {name for name, topic in registry.topics.items() if topic.sensitive}
    privacy = error_privacy(Redactor(registry.redactors), sensitive_topics)

    with privacy, otel.quiet():  # `quiet` keeps the relay's statements out of traces
        await databases.share_main_engine()
        async with AsyncExitStack() as stack:
            for extension in features.extensions:
                await stack.enter_async_context(extension.relaying(databases))
            await stack.enter_async_context(health.running([relays.health], stop))

            # With tenants, one process may list or reach a tenant that another does not
            url = settings.database or ""
            has_notifications = url.startswith("postgres") and not is_turned_off(settings.relay)
            if not may_stand_by or not has_notifications or databases.has_tenants:
                await relay(open_publisher(), stop, must_listen=False)
                return

            # Before the election, so that a relay without a broker takes no slot, and a takeover need not connect
            connected = nullcontext(await stack.enter_async_context(open_publisher()))
            deployment = _describe_deployment(settings, registry, brokers)
            await run_when_elected(partial(relay, connected), url, settings.tables, deployment, relays.health, stop)


@asynccontextmanager
async def _with_listener(publishing: Publishing, settings: Settings, is_required: bool) -> AsyncIterator[Publisher]:
    from reliamq.outbox.wakeup import is_turned_off, listening  # it loads SQLAlchemy

    async with AsyncExitStack() as stack:
        if is_required or (settings.database and not is_turned_off(settings.relay)):
            url = require_database(settings, "the outbox")
            await stack.enter_async_context(listening(url, settings.tables, is_required=is_required))

        yield await stack.enter_async_context(publishing)


def _describe_deployment(settings: Settings, registry: Registry, brokers: Brokers) -> str:
    """Return a text that differs between relays that would send different rows, or run different jobs."""
    topics = [
        (name, topic.max_message_bytes, [masked(member.url) for member in members_of(brokers.backend_for(name))])
        for name, topic in sorted(registry.topics.items())
    ]
    sections = (settings.relay, settings.outbox, settings.history, settings.reconcile)
    return repr((topics, sorted(registry.handlers), sections))
