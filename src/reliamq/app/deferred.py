"""Opens an application without its broker, so that a web server can write to the outbox during a broker outage.

The broker is declared, audited and connected in the background.  Nothing is published to it or consumed from it before
the audit has passed (S3).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import anyio

from reliamq.app.relay import open_publisher
from reliamq.brokers.connection import BackgroundConnection, closing_all, try_all
from reliamq.brokers.publishing import LEAST_START_SECONDS
from reliamq.publishing import ConfirmingPublisher
from reliamq.settings import Settings, masked
from reliamq.spi import Backend, BrokerUnavailable, Confirmation, FencingToken, Message, Rejected, StoreUnavailable
from reliamq.stores.leases import open_locks

if TYPE_CHECKING:
    from reliamq.app.application import Reliamq

__all__ = ["DeferredLocks", "DeferredPublisher", "broker_optional"]

POLL_SECONDS = 0.1


@contextmanager
def broker_optional(app: Reliamq) -> Iterator[None]:
    """Let `async with app` succeed in the block while the broker is down, if the application has an outbox."""
    app._is_broker_optional = app.settings.database is not None or app.tenants is not None
    try:
        yield
    finally:
        app._is_broker_optional = False


@asynccontextmanager
async def _connecting(connection: BackgroundConnection[Any], settings: Settings) -> AsyncIterator[None]:
    """Wait for the first attempt to connect, raise its error if it is permanent, and keep trying during the block."""
    async with closing_all([connection]):
        await try_all([connection], max(settings.start_deadline.total_seconds(), LEAST_START_SECONDS))
        if (fault := connection.lasting_fault()) is not None:
            raise fault
        yield


class DeferredPublisher:
    """A publisher that opens as soon as the broker is reachable and has passed its audit.

    Args:
        backend: The broker.
        settings: The application's settings.
        audit: Declares the topics, and raises if the broker is unavailable or not durable enough.
    """

    def __init__(self, backend: Backend, settings: Settings, audit: Callable[[], Awaitable[None]]) -> None:
        self._backend = backend
        self._settings = settings
        self._audit = audit
        self._connection = BackgroundConnection("the broker", backend, self._connect)
        self._waiters: dict[Future[None], None] = {}  # in call order; any thread may publish
        self._must_wait = True

    @property
    def is_connected(self) -> bool:
        """Whether the broker has passed its audit."""
        return self._connection.part is not None

    @asynccontextmanager
    async def open(self) -> AsyncIterator[DeferredPublisher]:
        """Connect during the block.  Raises the first attempt's error if it is permanent, such as DurabilityError."""
        try:
            async with _connecting(self._connection, self._settings):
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
        """Publish as `ConfirmingPublisher.publish` does.  Waiting for the broker counts towards the deadline."""
        if self._waiters or not self.is_connected:
            return self._publish_when_connected(message, deadline)
        return self._connection.now().publish(message, deadline=deadline)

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
            publisher = self._connection.now()
        except BrokerUnavailable as error:
            raise Rejected(message.topic, message.id, str(error)) from error
        return await publisher.publish(message, deadline=deadline - timedelta(seconds=time.monotonic() - started))

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[ConfirmingPublisher]:
        await self._audit()
        async with open_publisher(self._backend, self._settings.publisher) as publisher:
            asyncio.get_running_loop().call_soon(
                self._wake_waiters
            )  # after `BackgroundConnection` has stored the publisher
            yield publisher

    def _wake_waiters(self) -> None:
        self._must_wait = False
        for waiter in list(self._waiters):
            if not waiter.done() and waiter.set_running_or_notify_cancel():
                waiter.set_result(None)


class DeferredLocks:
    """The locks on the server in the setting `leases`, which is often the same server as the broker."""

    def __init__(self, backend: Backend, settings: Settings) -> None:
        self._settings = settings
        self._connection = BackgroundConnection("the lease store", backend, lambda: open_locks(settings))

    @asynccontextmanager
    async def open(self) -> AsyncIterator[DeferredLocks]:
        """Connect during the block.  Raises the first attempt's error if it is permanent."""
        async with _connecting(self._connection, self._settings):
            yield self

    def hold(self, name: str, *, lease: timedelta, wait: timedelta) -> AbstractAsyncContextManager[FencingToken]:
        """See `reliamq.spi.DistributedLock.hold`."""
        locks = self._connection.part
        if locks is None:
            fault = self._connection.fault
            detail = f"it has been unavailable since the application started: {fault or 'no answer yet'}"
            raise StoreUnavailable(masked(self._settings.leases or ""), detail) from fault
        return locks.hold(name, lease=lease, wait=wait)
