"""Connects the relays of an application to its brokers, its health checks and its traces."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import anyio

from reliamq.app.claim_checks import relay_publisher_with_uploads
from reliamq.app.registry import Registry
from reliamq.brokers import Brokers, Instrument
from reliamq.monitoring import HealthMonitor
from reliamq.settings import Settings
from reliamq.spi import Publisher
from reliamq.stores import Relays, require_database
from reliamq.telemetry import otel
from reliamq.telemetry.publishing import traced
from reliamq.telemetry.redaction import Redactor

__all__ = ["run_relays"]


async def run_relays(
    relays: Relays,
    registry: Registry,
    brokers: Brokers,
    settings: Settings,
    instrument: Instrument,
    health: HealthMonitor,
    stop: anyio.Event,
) -> None:
    """Relay messages until `stop` is set. See `reliamq.Reliamq.run_relay`."""
    from reliamq.outbox.rejections import error_privacy  # it loads SQLAlchemy

    def instrument_and_trace(publisher: Publisher, system: str) -> Publisher:
        return traced(instrument(publisher, system), system, continues=settings.traces == "continue")

    @asynccontextmanager
    async def publishing() -> AsyncIterator[Publisher]:
        from reliamq.outbox.listening import listening  # it loads SQLAlchemy

        async with AsyncExitStack() as stack:
            if settings.relay.listen:
                await stack.enter_async_context(listening(require_database(settings, "the outbox"), settings.tables))

            publisher = await stack.enter_async_context(brokers.open_relay_publisher(instrument_and_trace, stop))
            yield await stack.enter_async_context(relay_publisher_with_uploads(publisher, registry.topics))

    sensitive_topics = {name for name, topic in registry.topics.items() if topic.sensitive}
    privacy = error_privacy(Redactor(registry.redactors), sensitive_topics)

    async with health.running([relays.health], stop):
        with privacy, otel.quiet():  # `quiet` keeps the relay's statements out of traces
            await relays.run(publishing(), stop)
