"""Connects an application that is starting: declares and audits each broker, and opens the locks and the publisher."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, nullcontext
from enum import Enum, auto
from functools import partial
from typing import Any

import anyio

from reliamq.brokers.availability import retry_until_available
from reliamq.brokers.connection import BackgroundConnection, closing_all, wait_for_first_attempts
from reliamq.brokers.contract import OpenPublisher, TopicPublisher
from reliamq.brokers.deferred import DeferredLocks, DeferredPublisher
from reliamq.brokers.external import with_external_topics
from reliamq.brokers.multi import MultiBroker
from reliamq.brokers.publishing import RoutingPublisher, open_publisher
from reliamq.brokers.routes import Broker, DurabilityCheck
from reliamq.settings import Settings
from reliamq.spi import Backend, DistributedLock
from reliamq.topics import Topic

__all__ = ["BrokerConnections"]


POLL_SECONDS = 0.1
MIN_FIRST_ATTEMPT_SECONDS = 5.0
"""Audits get this long even with a shorter `start_deadline`, which never interrupts a required broker's audit."""


class Policy(Enum):
    """When an application waits for an unavailable server. Under each policy, startup raises a permanent error."""

    AT_STARTUP = auto()
    """Startup waits up to `start_deadline`, and then fails. This is the default."""
    ON_USE = auto()
    """Publishing, the worker and the relay wait. A web server can meanwhile write to its outbox."""
    NEVER = auto()
    """Using the server fails at once, so that one of several brokers stops only its own topics."""


class BrokerConnections:
    """The connections of one startup. No broker gets a message before its audit has passed (S3).

    Args:
        stack: Closes the connections.
        backend: The application's backend.
        settings: The application's settings.
        audit: Declares the topics on a broker, and raises if it is unavailable or not durable enough. It takes the
            broker's name, which is empty without the setting `brokers`, and its backend.
        optional: Open the application even if its only broker, or the server in the setting `leases`, is unavailable.

    Attributes:
        backend: The backend for a worker or a relay. With several brokers, it waits for these audits.
    """

    def __init__(
        self,
        stack: AsyncExitStack,
        backend: Backend,
        settings: Settings,
        audit: Callable[[str, Backend], Awaitable[None]],
        *,
        optional: bool,
    ) -> None:
        self.backend = backend.audited_by(audit) if isinstance(backend, MultiBroker) else backend
        self._stack = stack
        self._settings = settings
        self._single_check = DurabilityCheck(partial(audit, "", backend))
        self._publishers: Sequence[BackgroundConnection[TopicPublisher]] = ()

        self._locks_policy = Policy.NEVER if optional and settings.leases is not None else Policy.AT_STARTUP
        if isinstance(backend, MultiBroker):
            self._policy = Policy.NEVER
        else:
            self._policy = Policy.ON_USE if optional else Policy.AT_STARTUP

    def declared_at(self, topic: str) -> float | None:
        """Return when its broker's audit declared a topic, on the monotonic clock, or None."""
        if isinstance(self.backend, MultiBroker):
            return self.backend.routes.require(topic).durability_check.passed_at
        return self._single_check.passed_at

    async def audit_required_broker(self) -> None:
        """Audit a broker that startup waits for, so that its errors come before any table is created."""
        if self._policy is Policy.AT_STARTUP:
            await self._retry(self._single_check.ensure)

    async def audit_without_publishing(self) -> None:
        """Audit the only broker once, or each of several as soon as it is available. Permanent errors are raised."""
        if isinstance(self.backend, MultiBroker):
            audits = [broker.audited_connection(nullcontext) for broker in self.backend.routes.in_use()]
            await self._connect(audits, Policy.NEVER, lambda connection: None)
        else:
            await self._single_check.ensure()

    async def open_locks(
        self, connect: Callable[[], AbstractAsyncContextManager[DistributedLock | None]]
    ) -> DistributedLock | None:
        """Open the locks from `connect`. Their server is often that of the broker."""

        def attempt() -> Awaitable[list[DistributedLock | None]]:
            connection = BackgroundConnection("the lease store", self.backend, connect)
            return self._connect([connection], self._locks_policy, partial(DeferredLocks, settings=self._settings))

        (locks,) = await self._retry(attempt)
        return locks

    async def open_publisher(self, topics: Iterable[Topic[Any]], connect: OpenPublisher) -> TopicPublisher:
        """Open the publisher behind `Topic.publish`, for the application's topics."""
        backend = with_external_topics(self.backend, topics)
        routes = backend.routes if isinstance(backend, MultiBroker) else None
        brokers = [Broker("", backend, self._single_check)] if routes is None else routes.in_use()

        def attempt() -> Awaitable[list[TopicPublisher]]:
            self._publishers = [
                broker.audited_connection(partial(open_publisher, broker.backend, self._settings.publisher, connect))
                for broker in brokers
            ]
            defer = partial(DeferredPublisher, waits=self._policy is Policy.ON_USE)
            return self._connect(self._publishers, self._policy, defer)

        publishers = await self._retry(attempt)
        if routes is None:
            return publishers[0]

        names = [broker.name for broker in brokers]
        return RoutingPublisher(routes, dict(zip(names, publishers, strict=True)))

    @property
    def is_pending(self) -> bool:
        """Whether a worker or a relay must still wait for the broker to pass its audit."""
        return self._policy is Policy.ON_USE and not all(publisher.opened.is_set() for publisher in self._publishers)

    async def wait_until_connected(self, stop: anyio.Event) -> bool:
        """Return True once a worker or a relay may start, or False if `stop` is set first."""
        while self.is_pending and not stop.is_set():
            with anyio.move_on_after(POLL_SECONDS):
                await stop.wait()
        return not self.is_pending

    async def _connect[T](
        self,
        connections: Sequence[BackgroundConnection[T]],
        policy: Policy,
        defer: Callable[[BackgroundConnection[T]], T],
    ) -> list[T]:
        """Return the client of each connection, or a proxy from `defer` if it may open after the startup."""
        if policy is Policy.AT_STARTUP:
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

    async def _retry[T](self, operation: Callable[[], Awaitable[T]]) -> T:
        max_wait = self._settings.start_deadline.total_seconds()
        return await retry_until_available(self.backend, operation, max_wait=max_wait)
