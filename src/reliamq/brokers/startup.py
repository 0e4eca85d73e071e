"""Connects an application that is opening: declares and audits each broker, and opens the locks and the publisher."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from enum import Enum, auto
from functools import partial
from typing import TypeVar

import anyio

from reliamq.brokers.availability import retry_until_available
from reliamq.brokers.connection import BackgroundConnection, closing_all, wait_for_first_attempts
from reliamq.brokers.contract import Brokers, OpenPublisher, TopicPublisher
from reliamq.brokers.deferred import DeferredLocks, DeferredPublisher
from reliamq.brokers.multi import MultiBroker
from reliamq.brokers.publishing import RoutingPublisher, open_publisher
from reliamq.settings import Settings
from reliamq.settings.brokers import DEFAULT_BROKER
from reliamq.spi import Backend, DistributedLock

__all__ = ["Startup"]

T = TypeVar("T")

POLL_SECONDS = 0.1
MIN_FIRST_ATTEMPT_SECONDS = 5.0
"""Audits get this long even with a shorter `start_deadline`, which never interrupts a required broker's audit."""


class Wait(Enum):
    """When an application waits for an unavailable server. Under each policy, startup raises a permanent error."""

    AT_STARTUP = auto()
    """Startup waits up to `start_deadline`, and then fails. This is the default."""
    ON_USE = auto()
    """Publishing, the worker and the relay wait. A web server can meanwhile write to its outbox."""
    NEVER = auto()
    """Using the server fails at once, so that one of several brokers stops only its own topics."""


class Startup:
    """The connections of one `async with app`. No broker gets a message before its audit has passed (S3).

    Args:
        stack: Closes the connections.
        backend: The application's backend.
        brokers: The brokers to publish to.
        settings: The application's settings.
        audit: See `Brokers.require_audits`.
        optional: Open the application even if its only broker, or the server in the setting `leases`, is unavailable.
    """

    def __init__(
        self,
        stack: AsyncExitStack,
        backend: Backend,
        brokers: Brokers,
        settings: Settings,
        audit: Callable[[], Awaitable[None]],
        *,
        optional: bool,
    ) -> None:
        self._stack = stack
        self._backend = backend
        self._settings = settings
        self._brokers = brokers.require_audits(audit)
        self._routes = brokers.routes if isinstance(brokers, MultiBroker) else None
        self._publishers: Sequence[BackgroundConnection[TopicPublisher]] = ()

        self._locks_wait = Wait.NEVER if optional and settings.leases is not None else Wait.AT_STARTUP
        if self._routes is not None:
            self._wait = Wait.NEVER
        else:
            self._wait = Wait.ON_USE if optional else Wait.AT_STARTUP

    def surround_audits(self, surround: Callable[[str], AbstractAsyncContextManager[object]]) -> None:
        """Run each broker's audit in the context manager that `surround` returns for its name."""
        for broker in self._brokers:
            broker.durability_check.surround = partial(surround, broker.name or DEFAULT_BROKER)

    async def audit_required_broker(self) -> None:
        """Audit a broker that startup waits for, so that its errors come before any table is created."""
        if self._wait is Wait.AT_STARTUP:
            await self._retry(self._brokers[0].durability_check.ensure)

    async def open_locks(
        self, connect: Callable[[], AbstractAsyncContextManager[DistributedLock | None]]
    ) -> DistributedLock | None:
        """Open the locks from `connect`. Their server is often that of the broker."""

        def attempt() -> Awaitable[list[DistributedLock | None]]:
            connection = BackgroundConnection("the lease store", self._backend, connect)
            return self._connect([connection], self._locks_wait, partial(DeferredLocks, settings=self._settings))

        (locks,) = await self._retry(attempt)
        return locks

    async def open_publisher(self, connect: OpenPublisher) -> TopicPublisher:
        """Open the publisher behind `Topic.publish`."""

        def attempt() -> Awaitable[list[TopicPublisher]]:
            self._publishers = [
                broker.audited_connection(partial(open_publisher, broker.backend, self._settings.publisher, connect))
                for broker in self._brokers
            ]
            defer = partial(DeferredPublisher, waits=self._wait is Wait.ON_USE)
            return self._connect(self._publishers, self._wait, defer)

        publishers = await self._retry(attempt)
        if self._routes is None:
            return publishers[0]

        names = [broker.name for broker in self._brokers]
        return RoutingPublisher(self._routes, dict(zip(names, publishers, strict=True)))

    @property
    def is_pending(self) -> bool:
        """Whether a worker or a relay must still wait for the broker to pass its audit."""
        return self._wait is Wait.ON_USE and not all(publisher.opened.is_set() for publisher in self._publishers)

    async def wait_until_connected(self, stop: anyio.Event) -> bool:
        """Return True once a worker or a relay may start, or False if `stop` is set first."""
        while self.is_pending and not stop.is_set():
            with anyio.move_on_after(POLL_SECONDS):
                await stop.wait()
        return not self.is_pending

    async def _connect(
        self, connections: Sequence[BackgroundConnection[T]], wait: Wait, defer: Callable[[BackgroundConnection[T]], T]
    ) -> list[T]:
        """Return the client of each connection, or a proxy from `defer` if it may open after the startup."""
        if wait is Wait.AT_STARTUP:
            # In the caller's task. With a background task, a crash in a backend's task group does not end the block of
            # `async with app`, and a shutdown after `Task.cancel` takes all of `close_deadline` (30 s) instead of 0 s
            return [await self._stack.enter_async_context(connection.connect()) for connection in connections]

        seconds = max(self._settings.start_deadline.total_seconds(), MIN_FIRST_ATTEMPT_SECONDS)
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(closing_all(connections))
            await wait_for_first_attempts(connections, seconds)
            for connection in connections:
                if (error := connection.permanent_error()) is not None:
                    raise error

            self._stack.push_async_exit(stack.pop_all())
        return [defer(connection) for connection in connections]

    async def _retry(self, operation: Callable[[], Awaitable[T]]) -> T:
        max_wait = self._settings.start_deadline.total_seconds()
        return await retry_until_available(self._backend, operation, max_wait=max_wait)
