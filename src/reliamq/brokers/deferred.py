"""Opens an application without its broker, so that a web server can write to the outbox during a broker outage.

The broker is declared, audited and connected in the background. Nothing is published to it or consumed from it before
the audit has passed (S3).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from datetime import timedelta

import anyio

from reliamq.brokers.connection import BackgroundConnection, connecting_at_startup
from reliamq.brokers.contract import Instrument
from reliamq.brokers.publishing import open_publisher
from reliamq.publishing import ConfirmingPublisher
from reliamq.settings import Settings, masked
from reliamq.spi import (
    Backend,
    BrokerUnavailable,
    Confirmation,
    DistributedLock,
    FencingToken,
    Message,
    Rejected,
    StoreUnavailable,
)

__all__ = ["DeferredLocks", "DeferredPublisher"]

POLL_SECONDS = 0.1


class DeferredPublisher:
    """A publisher that opens as soon as the broker is reachable and has passed its audit.

    Args:
        backend: The broker.
        settings: The application's settings.
        audit: Declares the topics, and raises if the broker is unavailable or not durable enough.
        instrument: Wraps the backend's publisher.
    """

    def __init__(
        self, backend: Backend, settings: Settings, audit: Callable[[], Awaitable[None]], instrument: Instrument
    ) -> None:
        self._backend = backend
        self._settings = settings
        self._audit = audit
        self._instrument = instrument
        self._connection = BackgroundConnection("the broker", backend, self._connect)
        self._waiters: dict[Future[None], None] = {}  # in call order; any thread may publish
        self._must_wait = True

    @property
    def is_connected(self) -> bool:
        """Whether the broker has passed its audit."""
        return self._connection.client is not None

    @asynccontextmanager
    async def open(self) -> AsyncIterator[DeferredPublisher]:
        """Connect during the block. Raises the first attempt's error if it is permanent, such as DurabilityError."""
        try:
            async with connecting_at_startup([self._connection], self._settings):
                yield self
        finally:
            self._wake_waiters()

    async def wait_until_connected(self, stop: anyio.Event) -> bool:
        """Return True once the broker has passed its audit, or False if `stop` is set first."""
        while not self.is_connected and not stop.is_set():
            with anyio.move_on_after(POLL_SECONDS):
                await stop.wait()
        return self.is_connected

    def publish(self, message: Message, *, deadline: timedelta) -> Awaitable[Confirmation]:
        """Publish as `ConfirmingPublisher.publish` does. Waiting for the broker counts towards the deadline."""
        if self._waiters or not self.is_connected:
            return self._publish_when_connected(message, deadline)
        return self._connection.require().publish(message, deadline=deadline)

    async def _publish_when_connected(self, message: Message, deadline: timedelta) -> Confirmation:
        started = time.monotonic()
        waiter: Future[None] = Future()
        self._waiters[waiter] = None
        try:
            with anyio.move_on_after(deadline.total_seconds()):
                # Once connected, let the callers that were just woken go first
                await (asyncio.wrap_future(waiter) if self._must_wait else asyncio.sleep(0))
        finally:
            del self._waiters[waiter]

        try:
            publisher = self._connection.require()
        except BrokerUnavailable as error:
            raise Rejected(message.topic, message.id, str(error)) from error
        return await publisher.publish(message, deadline=deadline - timedelta(seconds=time.monotonic() - started))

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[ConfirmingPublisher]:
        await self._audit()
        async with open_publisher(self._backend, self._settings.publisher, self._instrument) as publisher:
            # Runs after `BackgroundConnection` has stored the publisher
            asyncio.get_running_loop().call_soon(self._wake_waiters)
            yield publisher

    def _wake_waiters(self) -> None:
        self._must_wait = False
        for waiter in list(self._waiters):
            if not waiter.done() and waiter.set_running_or_notify_cancel():
                waiter.set_result(None)


class DeferredLocks:
    """The locks on the server in the setting `leases`, which is often the same server as the broker."""

    def __init__(
        self,
        backend: Backend,
        settings: Settings,
        connect: Callable[[], AbstractAsyncContextManager[DistributedLock | None]],
    ) -> None:
        self._settings = settings
        self._connection = BackgroundConnection("the lease store", backend, connect)

    @asynccontextmanager
    async def open(self) -> AsyncIterator[DeferredLocks]:
        """Connect during the block. Raises the first attempt's error if it is permanent."""
        async with connecting_at_startup([self._connection], self._settings):
            yield self

    def hold(self, name: str, *, lease: timedelta, wait: timedelta) -> AbstractAsyncContextManager[FencingToken]:
        """See `reliamq.spi.DistributedLock.hold`."""
        locks = self._connection.client
        if locks is None:
            error = self._connection.error
            detail = f"it has been unavailable since the application started: {error or 'no answer yet'}"
            raise StoreUnavailable(masked(self._settings.leases or ""), detail) from error
        return locks.hold(name, lease=lease, wait=wait)
