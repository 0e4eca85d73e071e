"""Opens the publisher of an application, and runs its relay."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import anyio
import anyio.lowlevel

from reliamq.app.waiting import once_open
from reliamq.parts.closing import end_tasks, keep_until_it_ends
from reliamq.publishing import ConfirmingPublisher
from reliamq.settings import PublisherSettings, Settings
from reliamq.spi import Backend, OutboxClaims
from reliamq.telemetry.health import Pulse
from reliamq.telemetry.sending import counted, traced

__all__ = ["open_publisher", "relay_from"]

logger = logging.getLogger("reliamq")


@asynccontextmanager
async def open_publisher(backend: Backend, limits: PublisherSettings) -> AsyncIterator[ConfirmingPublisher]:
    """Run a publisher during the ``with`` block, and then wait for outstanding confirmations (P7)."""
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


async def relay_from(
    store: OutboxClaims, backend: Backend, settings: Settings, pulse: Pulse, stop: anyio.Event
) -> None:
    """Send the messages of an outbox until ``stop`` is set.  pulse: is told whether they get sent."""
    from reliamq.outbox import Relay

    limits = settings.relay
    async with once_open(backend, backend.publisher, stop=stop) as sender:
        relay = Relay(
            store,
            traced(counted(sender, backend.name), backend.name, continues=settings.traces == "continue"),
            batch=limits.batch,
            batch_bytes=limits.batch_bytes,
            poll=limits.poll,
            lease=limits.lease,
            deadline=limits.deadline,
            pulse=pulse,
            tables=settings.tables,
        )
        await relay.run(stop)
