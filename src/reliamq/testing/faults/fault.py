"""Injects one fault into a correct backend, to verify that the conformance tests detect it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta

from reliamq.spi import (
    Ack,
    Backend,
    Capabilities,
    DeadLetterRecord,
    DeadLetters,
    Delivery,
    Finding,
    Message,
    Outcome,
    Publisher,
    Settlement,
    Storage,
    Subscription,
    TopicSpec,
)

__all__ = ["Fault", "PassingDeadLetters", "PassingPublisher", "PassingStorage", "PassingSubscription", "breaks"]


class PassingPublisher:
    """Delegates every call to another publisher. Override a method to inject a fault."""

    def __init__(self, publisher: Publisher) -> None:
        self.inner = publisher
        self.route = publisher.route
        self.gathering_rounds = publisher.gathering_rounds

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        return await self.inner.send(batch, deadline=deadline, chained=chained)


class PassingStorage:
    """Delegates every call to another storage. Override a method to inject a fault."""

    def __init__(self, storage: Storage) -> None:
        self.inner = storage

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        return await self.inner.declare(topics)

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        return await self.inner.audit(topics)


class PassingSubscription:
    """Delegates every call to another subscription. Override a method to inject a fault."""

    def __init__(self, subscription: Subscription) -> None:
        self.inner = subscription
        self.lease_seconds = subscription.lease_seconds
        self.may_start = subscription.may_start

    @property
    def withholds(self) -> bool:
        return self.inner.withholds

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        return await self.inner.receive(limit, max_bytes=max_bytes, wait=wait)

    async def begin(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        return await self.inner.begin(deliveries)

    async def extend(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        return await self.inner.extend(deliveries)

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        return await self.inner.settle(settlements)


class PassingDeadLetters:
    """Delegates every call to another dead-letter queue. Override a method to inject a fault."""

    def __init__(self, dead_letters: DeadLetters) -> None:
        self.inner = dead_letters

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        return await self.inner.add(records, deadline=deadline)

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        return await self.inner.find(topic=topic, group=group, message_id=message_id, limit=limit)

    async def remove(self, records: Sequence[DeadLetterRecord]) -> int:
        return await self.inner.remove(records)


def _as_they_are(capabilities: Capabilities) -> Capabilities:
    return capabilities


@dataclass(frozen=True)
class Fault:
    """Changes one behavior of a correct backend.

    Attributes:
        breaks: The promises for each of which at least one test must fail.
        publisher: Wraps the backend's publisher.
        storage: Wraps the backend's storage.
        subscription: Wraps each subscription.
        dead_letters: Wraps the dead-letter queue.
        lease: Overrides the lease that a test requests.
        claims: Takes the backend's capabilities, and returns the capabilities to advertise.
    """

    breaks: frozenset[str]
    publisher: Callable[[Publisher], Publisher] = PassingPublisher
    storage: Callable[[Storage], Storage] = PassingStorage
    subscription: Callable[[Subscription], Subscription] = PassingSubscription
    dead_letters: Callable[[DeadLetters], DeadLetters] = PassingDeadLetters
    lease: timedelta | None = None
    claims: Callable[[Capabilities], Capabilities] = _as_they_are

    def wrap(self, backend: Backend) -> Backend:
        """Return a backend that works like `backend`, but with this fault.

        It has no optional capabilities. Their tests also publish and consume, so they would fail promises that the
        fault does not break.
        """
        return _FaultyBackend(backend, self)


class _FaultyBackend:
    def __init__(self, backend: Backend, fault: Fault) -> None:
        self._inner = backend
        self._fault = fault
        self.name = backend.name
        self.url = backend.url
        self.capabilities = fault.claims(backend.capabilities)

    def storage(self) -> AbstractAsyncContextManager[Storage]:
        return _wrapped(self._inner.storage(), self._fault.storage)

    def publisher(self) -> AbstractAsyncContextManager[Publisher]:
        return _wrapped(self._inner.publisher(), self._fault.publisher)

    def subscription(self, topic: str, group: str, *, lease: timedelta) -> AbstractAsyncContextManager[Subscription]:
        opened = self._inner.subscription(topic, group, lease=self._fault.lease or lease)
        return _wrapped(opened, self._fault.subscription)

    def dead_letters(self) -> AbstractAsyncContextManager[DeadLetters]:
        return _wrapped(self._inner.dead_letters(), self._fault.dead_letters)


@asynccontextmanager
async def _wrapped[T](opened: AbstractAsyncContextManager[T], wrap: Callable[[T], T]) -> AsyncIterator[T]:
    async with opened as part:
        yield wrap(part)


def breaks(*numbers: str) -> frozenset[str]:
    """Return promise numbers, such as `C4`, as a set."""
    return frozenset(numbers)


def dropping(is_dropped: Callable[[Message], bool]) -> type[PassingSubscription]:
    """Return a subscription class that acknowledges the selected messages instead of delivering them."""

    class Dropping(PassingSubscription):
        async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
            deliveries = await self.inner.receive(limit, max_bytes=max_bytes, wait=wait)
            await self.inner.settle([Ack(delivery) for delivery in deliveries if is_dropped(delivery.message)])
            return [delivery for delivery in deliveries if not is_dropped(delivery.message)]

    return Dropping
