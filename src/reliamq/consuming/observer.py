"""Records the work of one consumer for metrics, traces and health checks."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta
from time import monotonic, time
from typing import TYPE_CHECKING

from reliamq.consuming.retry import DeadLettered, Disposition
from reliamq.consuming.time_limit import TimeLimit
from reliamq.spi import Ack, Delivery, Message, Retry
from reliamq.telemetry import names
from reliamq.telemetry.health import ComponentHealth
from reliamq.telemetry.otel import find_spans
from reliamq.telemetry.registry import Labels, metrics_registry

if TYPE_CHECKING:
    from reliamq.telemetry.spans import Traced

__all__ = ["FinishedAttempt", "Observer"]

DONE = "done"
SKIPPED = "skipped"
PASSED = "passed"
RETRIED = "retried"
POSTPONED = "postponed"
DEAD = "dead"
RELEASED = "released"
OUTCOMES = (DONE, SKIPPED, PASSED, RETRIED, POSTPONED, DEAD, RELEASED)

_error_type: ContextVar[str | None] = ContextVar("reliamq_error_type", default=None)
"""The class of the error that ended the running attempt. Each attempt has its own context."""


@dataclass(slots=True)
class FinishedAttempt:
    """An attempt that has handled its message, found it already handled, or failed.

    Attributes:
        delivery: The delivery, as the backend returned it.
        number: The number of the attempt, starting at 1.
        error: The error as it may be stored, so redacted, and without text on a sensitive topic. None after a success.
        retry_delay: When the next attempt is due. None after a success, and if the message is dead-lettered.
    """

    delivery: Delivery
    number: int
    error: str | None = None
    retry_delay: timedelta | None = None


class _Measurements:
    """Buffers the measurements for one message type until they are flushed to the metrics registry.

    Attributes:
        seconds: The duration of each attempt, by error class. The key is None for attempts without an error.
        delays: The age of each message when its effect was applied.
        outcomes: The number of attempts with each outcome, except those that `delays` already counts.
    """

    __slots__ = ("delays", "outcomes", "seconds")

    def __init__(self) -> None:
        self.seconds = defaultdict[str | None, list[float]](list)
        self.delays = list[float]()
        self.outcomes = Counter[str]()


class Observer:
    """Observes one consumer.

    Args:
        system: The name of the backend.
        topic: The topic on the broker.
        group: The consumer group.
        types: The message types that the topic knows.
        health: The consumer's health record.
        continue_traces: Whether an attempt continues the trace of its message, instead of linking to it.
        on_attempt: Called by `report`.

    Attributes:
        has_metrics: Whether metrics are exported. If not, the caller skips `count`.
        has_traces: Whether spans are exported. If not, the caller skips `enter_trace`.
        has_listener: Whether there is an `on_attempt`. If not, the caller skips `report`.
    """

    def __init__(
        self,
        system: str,
        topic: str,
        group: str,
        types: Iterable[str],
        health: ComponentHealth,
        *,
        continue_traces: bool,
        on_attempt: Callable[[FinishedAttempt], None] | None = None,
    ) -> None:
        self._system = system
        self._continue_traces = continue_traces
        self.health = health
        self._labels: Labels = ((names.TOPIC, topic), (names.GROUP, group))
        self._attempts = {name: _Measurements() for name in (*types, names.OTHER)}
        self._spans = find_spans()
        self._progress_at = 0.0
        self._wait_seconds = 0.0
        self.has_metrics = metrics_registry.enabled
        self.has_traces = self._spans is not None
        self._on_attempt = on_attempt
        self.has_listener = on_attempt is not None

        if self.has_metrics:
            metrics_registry.increment(names.LEASES_LOST, self._labels, 0)
            metrics_registry.increment(names.SLOT_WAIT, self._labels, 0)
            for name in self._attempts:
                self._count(name, _Measurements())

    @property
    def progress_at(self) -> float:
        """When the broker last accepted the acknowledgement of a handled message, as Unix time; 0 if it never has."""
        return self._progress_at

    # --- attempts --------------------------------------------------------------------------------------------------

    def count(self, message: Message, limit: TimeLimit, disposition: Disposition, began: float) -> None:
        """Count an attempt that started at `began`, in monotonic seconds. Call this only if `has_metrics` is true."""
        attempts = self._attempts.get(message.type) or self._attempts[names.OTHER]
        attempts.seconds[_error_type.get()].append(monotonic() - began)

        # An external producer may have written a time without a time zone, from which no age can be computed
        if limit.handler_ran and type(disposition) is Ack and message.time.tzinfo:
            attempts.delays.append(time() - message.time.timestamp())
        else:
            attempts.outcomes[_outcome(disposition, limit)] += 1

    def report(self, limit: TimeLimit, disposition: Disposition) -> None:
        """Pass an attempt to the listener, unless its message was skipped, postponed or released."""
        if self._on_attempt is not None and (attempt := _as_finished(disposition, limit)) is not None:
            self._on_attempt(attempt)

    def enter_trace(self, delivery: Delivery) -> Traced | None:
        """Start the span of an attempt. Return what `leave_trace` needs, or None without an OpenTelemetry SDK."""
        return None if self._spans is None else self._spans.enter_attempt(delivery, self._system, self._continue_traces)

    def leave_trace(self, traced: Traced, limit: TimeLimit, disposition: Disposition) -> None:
        """End the span of an attempt."""
        if (spans := self._spans) is not None:
            span, token = traced
            spans.leave(token)
            if span is not None:
                spans.end(span, _outcome(disposition, limit))

    def failed(self, message: Message, error: Exception) -> None:
        """Record the error that ended the running attempt."""
        kind = type(error).__qualname__
        _error_type.set(kind)
        if self._spans is not None:
            self._spans.note_error(kind)
        if metrics_registry.enabled:
            name = message.type if message.type in self._attempts else names.OTHER
            metrics_registry.increment(names.FAILURES, (*self._labels, (names.TYPE, name), (names.ERROR, kind)))

    def paused(self, seconds: float) -> None:
        """Record time in which the group was paused, or a circuit breaker held its messages back."""
        metrics_registry.increment(names.PAUSED, self._labels, seconds)

    def waited(self, seconds: float) -> None:
        """Record that an attempt has waited for a connection or a thread."""
        self._wait_seconds += seconds

    def lost_leases(self, number: int) -> None:
        """Record acknowledgements that arrived after their lease had expired."""
        metrics_registry.increment(names.LEASES_LOST, self._labels, number)

    def made_progress(self) -> None:
        """Record that the broker has accepted the acknowledgement of a message that was not dead-lettered."""
        self._progress_at = time()
        self.health.made_progress()

    # --- metrics ---------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Add the measurements since the last call to the metrics registry."""
        if self._progress_at and metrics_registry.enabled:
            metrics_registry.set_max(names.GROUP_PROGRESS, self._labels, self._progress_at)
        if self._wait_seconds:
            metrics_registry.increment(names.SLOT_WAIT, self._labels, self._wait_seconds)
            self._wait_seconds = 0.0
        for name, attempts in self._attempts.items():
            if attempts.seconds:
                self._count(name, attempts)
                self._attempts[name] = _Measurements()

    def _count(self, name: str, attempts: _Measurements) -> None:
        """Add the measurements for the message type `name` to the metrics registry."""
        labels = (*self._labels, (names.TYPE, name))
        otel_labels = ((names.SYSTEM, self._system), (names.OPERATION, "process"), *labels)

        attempts.outcomes[DONE] += len(attempts.delays)
        for outcome in OUTCOMES:
            metrics_registry.increment(
                names.DELIVERIES, (*labels, (names.OUTCOME, outcome)), attempts.outcomes[outcome]
            )
        metrics_registry.increment(names.CONSUMED, otel_labels, sum(map(len, attempts.seconds.values())))

        for error, seconds in attempts.seconds.items():
            with_error = otel_labels if error is None else (*otel_labels, (names.ERROR, error))
            metrics_registry.observe(names.PROCESS_TIME, with_error, seconds)

        if attempts.seconds:
            metrics_registry.observe(names.EFFECT_DELAY, self._labels, attempts.delays)


def _as_finished(disposition: Disposition, limit: TimeLimit) -> FinishedAttempt | None:
    delivery = disposition.delivery

    if isinstance(disposition, Ack):
        is_skipped = limit.has_no_handler or delivery.message.only_group not in (None, delivery.group)
        return None if is_skipped else FinishedAttempt(delivery, delivery.attempt)
    if isinstance(disposition, Retry) and disposition.counts:
        return FinishedAttempt(delivery, delivery.attempt, disposition.reason, disposition.delay)
    if isinstance(disposition, DeadLettered):
        return FinishedAttempt(delivery, disposition.record.attempts, disposition.record.reason)
    return None


def _outcome(disposition: Disposition, limit: TimeLimit) -> str:
    """Return the `outcome` label of an attempt."""
    if isinstance(disposition, Ack):
        if limit.handler_ran:
            return DONE
        return PASSED if limit.has_no_handler else SKIPPED
    if isinstance(disposition, Retry):
        return RETRIED if disposition.counts else POSTPONED
    return DEAD if isinstance(disposition, DeadLettered) else RELEASED
