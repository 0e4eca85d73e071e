"""Opens the publisher of an application, and runs its relay."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any

import anyio
import anyio.lowlevel

from reliamq.brokers import Brokers
from reliamq.brokers.availability import open_when_available
from reliamq.monitoring.health import HealthMonitor
from reliamq.publishing import ConfirmingPublisher
from reliamq.runtime.tasks import end_tasks, keep_until_it_ends
from reliamq.settings import PublisherSettings, Settings
from reliamq.spi import Backend, OutboxClaims, Publisher
from reliamq.stores.leases import database_of
from reliamq.telemetry import otel
from reliamq.telemetry.health import Pulse
from reliamq.telemetry.sending import counted, traced
from reliamq.tenancy.listing import Tenants

__all__ = ["Relaying", "open_publisher", "relay_options"]

logger = logging.getLogger("reliamq")


@asynccontextmanager
async def open_publisher(backend: Backend, limits: PublisherSettings) -> AsyncIterator[ConfirmingPublisher]:
    """Run a publisher during the `with` block, and then wait for outstanding confirmations (P7)."""
    async with backend.publisher() as sender:
        publisher = ConfirmingPublisher(
            counted(sender, backend.name),
            batch=limits.batch,
            max_messages=limits.in_flight,
            max_bytes=limits.in_flight_bytes,
        )
        # In no task group, because the fixtures of pytest-asyncio leave this block in another task than they entered it
        sending = asyncio.ensure_future(publisher.run())
        keep_until_it_ends(sending)
        unconfirmed: Sequence[str] = ()
        try:
            await anyio.lowlevel.checkpoint()  # it begins, so that other threads can publish from now on
            yield publisher
        finally:
            with anyio.CancelScope(shield=True):  # a cancelled application too says what is in doubt
                try:
                    unconfirmed = await publisher.drain(limits.close_deadline)
                finally:
                    await end_tasks({sending})
            if unconfirmed:
                logger.error("closed with %d unconfirmed: %s", len(unconfirmed), ", ".join(unconfirmed))


@dataclass(frozen=True, slots=True)
class Relaying:
    """Sends the messages of an application's outboxes until `stop` is set; see `reliamq.Reliamq.run_relay`."""

    settings: Settings
    backend: Backend
    vitals: HealthMonitor
    stop: anyio.Event

    async def of_outbox(self, opening: AbstractAsyncContextManager[OutboxClaims]) -> None:
        """Send the messages of one outbox, which `opening` opens."""
        from reliamq.outbox import Relay

        pulse = Pulse("the relay")
        async with self._watched(pulse), opening as store, self._publisher() as publisher:
            await Relay(store, publisher, pulse=pulse, **relay_options(self.settings)).run(self.stop)

    async def of_tenants(self, tenants: Tenants) -> None:
        """Send the messages of each tenant's outbox."""
        from reliamq.tenancy.directory import open_directory
        from reliamq.tenancy.relay import RelayOfTenants

        async with open_directory(tenants, self.settings) as sites:
            relay = RelayOfTenants(sites, self.settings)
            async with self._watched(relay.pulse), self._publisher() as publisher:
                await relay.run(publisher, self.stop)

    @asynccontextmanager
    async def _watched(self, pulse: Pulse) -> AsyncIterator[None]:
        """Include a relay in the health, and keep its statements out of traces."""
        async with self.vitals.running([pulse], self.stop):
            with otel.quiet():
                yield

    @asynccontextmanager
    async def _publisher(self) -> AsyncIterator[Publisher]:
        """Listen to the database if the settings say so, and open a publisher as soon as the broker is there."""
        from reliamq.outbox.listening import listening

        settings, backend = self.settings, self.backend
        async with AsyncExitStack() as stack:
            if settings.relay.listen:
                await stack.enter_async_context(listening(database_of(settings, "the outbox"), settings.tables))
            if isinstance(backend, Brokers):
                yield await stack.enter_async_context(backend.publisher(self._observed))
            else:
                sender = await stack.enter_async_context(
                    open_when_available(backend, backend.publisher, stop=self.stop)
                )
                yield self._observed(sender, backend.name)

    def _observed(self, sender: Publisher, system: str) -> Publisher:
        return traced(counted(sender, system), system, continues=self.settings.traces == "continue")


def relay_options(settings: Settings) -> dict[str, Any]:
    """Return the arguments of `reliamq.outbox.Relay` that the settings decide."""
    names = ("batch", "batch_bytes", "poll", "lease", "deadline")
    return {"tables": settings.tables, **{name: getattr(settings.relay, name) for name in names}}
