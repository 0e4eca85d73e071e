"""Reports published, settled and dead-lettered messages to listeners, in batches and after the fact.

Each `observe_*` function returns its first argument unwrapped if no listener wants the event, so an unused event costs
nothing per message.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial

from reliamq.runtime.draining import start_draining
from reliamq.runtime.long_waits import allows_long_waits
from reliamq.spi import (
    Confirmation,
    DeadLetterRecord,
    DeadLetters,
    Message,
    Outcome,
    Publisher,
    Settlement,
    Subscription,
    TellsJoined,
)
from reliamq.telemetry.publishing import SendMetrics
from reliamq.telemetry.registry import metrics_registry
lazy from reliamq.consuming.observer import FinishedAttempt

__all__ = [
    "Listener",
    "PublishedBatch",
    "attempt_callback",
    "metrics_listener",
    "observe_dead_letters",
    "observe_publisher",
    "observe_subscription",
]

logger = logging.getLogger("reliamq.app")


@dataclass(frozen=True, slots=True)
class PublishedBatch:
    """One attempt to send a batch to a broker.

    Attributes:
        system: The name of the backend.
        messages: The batch.
        outcomes: The broker's verdict on each message, in the same order. Only a `Confirmation` means it was stored.
        seconds: How long the attempt took.
    """

    system: str
    messages: Sequence[Message]
    outcomes: Sequence[Outcome]
    seconds: float


@dataclass(frozen=True, slots=True)
class Listener:
    """Callbacks for batches of events. Set only the ones that you need.

    A callback runs in the event loop after the broker has responded. It must not block or modify the messages; hand
    slow work to a background task. Its exceptions are logged and never change an outcome. Events are best effort: a
    crash can lose them, and a redelivery repeats them.

    Attributes:
        published: Called after each batch that the application's publisher or its relay has sent.
        settled: Called with the `Ack`, `Retry` and `Release` settlements that the broker has accepted. A dead-lettered
            message is acknowledged too, after its dead letter is stored.
        dead_lettered: Called with the dead letters that a worker has stored.
        attempted: Called for each single attempt that succeeds or fails, before the broker is told.
    """

    published: Callable[[PublishedBatch], None] | None = None
    settled: Callable[[Sequence[Settlement]], None] | None = None
    dead_lettered: Callable[[Sequence[DeadLetterRecord]], None] | None = None
    attempted: Callable[[FinishedAttempt], None] | None = None


def metrics_listener() -> Listener:
    """Return the listener that counts published messages. It has no callback unless metrics are being collected."""
    if not metrics_registry.enabled:
        return Listener()

    metrics = SendMetrics()

    def record(batch: PublishedBatch) -> None:
        metrics.record(batch.system, batch.messages, batch.outcomes, batch.seconds)

    return Listener(published=record)


def attempt_callback(listeners: Iterable[Listener]) -> Callable[[FinishedAttempt], None] | None:
    """Return a function that calls each `Listener.attempted`, or None if there is none."""
    callbacks = [listener.attempted for listener in listeners if listener.attempted is not None]
    return partial(_notify, callbacks) if callbacks else None


def observe_publisher(publisher: Publisher, system: str, listeners: Iterable[Listener]) -> Publisher:
    """Wrap the publisher of the backend named `system` so that it calls `Listener.published`."""
    callbacks = [listener.published for listener in listeners if listener.published is not None]
    return _ObservedPublisher(publisher, system, callbacks) if callbacks else publisher


def observe_subscription(subscription: Subscription, listeners: Iterable[Listener]) -> Subscription:
    """Wrap a subscription so that it calls `Listener.settled`."""
    callbacks = [listener.settled for listener in listeners if listener.settled is not None]
    return _ObservedSubscription(subscription, callbacks) if callbacks else subscription


def observe_dead_letters(dead_letters: DeadLetters, listeners: Iterable[Listener]) -> DeadLetters:
    """Wrap a worker's dead-letter store so that it calls `Listener.dead_lettered`."""
    callbacks = [listener.dead_lettered for listener in listeners if listener.dead_lettered is not None]
    return _ObservedDeadLetters(dead_letters, callbacks) if callbacks else dead_letters


def _notify[T](callbacks: Iterable[Callable[[T], None]], event: T) -> None:
    for callback in callbacks:
        try:
            callback(event)
        except Exception:  # a listener must not affect delivery, or other listeners
            logger.exception("listener %r failed", callback)


class _ObservedPublisher:
    def __init__(
        self, publisher: Publisher, system: str, callbacks: Sequence[Callable[[PublishedBatch], None]]
    ) -> None:
        self._publisher = publisher
        self._system = system
        self._callbacks = callbacks
        self.route = publisher.route
        self.gathering_rounds = publisher.gathering_rounds

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        started = time.monotonic()
        outcomes = await self._publisher.send(batch, deadline=deadline, chained=chained)

        _notify(
            self._callbacks, PublishedBatch(self._system, tuple(batch), tuple(outcomes), time.monotonic() - started)
        )
        return outcomes


class _ObservedSubscription:
    def __init__(self, subscription: Subscription, callbacks: Sequence[Callable[[Sequence[Settlement]], None]]) -> None:
        self._subscription = subscription
        self._callbacks = callbacks
        self.receive = subscription.receive
        self.may_start = subscription.may_start
        self.begin = subscription.begin
        self.extend = subscription.extend

    @property
    def lease_seconds(self) -> float:
        return self._subscription.lease_seconds

    @lease_seconds.setter
    def lease_seconds(self, seconds: float) -> None:
        self._subscription.lease_seconds = seconds

    @property
    def joined(self) -> bool:
        return self._subscription.joined if isinstance(self._subscription, TellsJoined) else True

    @property
    def withholds(self) -> bool:
        return self._subscription.withholds

    @property
    def _allows_long_waits(self) -> bool:
        return allows_long_waits(self._subscription)

    async def _start_draining(self) -> None:
        await start_draining(self._subscription)

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        late = await self._subscription.settle(settlements)

        expired = {settlement.delivery.receipt for settlement in late}
        accepted = tuple(settlement for settlement in settlements if settlement.delivery.receipt not in expired)
        if accepted:
            _notify(self._callbacks, accepted)
        return late


class _ObservedDeadLetters:
    def __init__(
        self, dead_letters: DeadLetters, callbacks: Sequence[Callable[[Sequence[DeadLetterRecord]], None]]
    ) -> None:
        self._dead_letters = dead_letters
        self._callbacks = callbacks
        self.find = dead_letters.find
        self.remove = dead_letters.remove

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        outcomes = await self._dead_letters.add(records, deadline=deadline)

        pairs = zip(records, outcomes, strict=True)
        stored = tuple(record for record, outcome in pairs if isinstance(outcome, Confirmation))
        if stored:
            _notify(self._callbacks, stored)
        return outcomes
