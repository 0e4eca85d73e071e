"""Lets a message wait out an outage of its handler's dependency, with the production profile and no `retry=`.

The first attempts count as usual. Further failures from an outage repeat the last short delay, block the key, and use
no attempt, so the message keeps some attempts for other errors. A poison message can look like an outage, so its
failures count again after an hour. As with a circuit breaker, each consumer measures that hour by itself.
"""

from __future__ import annotations

from reliamq.handlers import DeadLetter, Handler, RetryAfter
from reliamq.handlers.backoff import DEFAULT_RETRY
from reliamq.outages import is_dependency_outage
from reliamq.runtime.clock import Clock
from reliamq.spi import Delivery, EffectBusy, Retry, Undecodable
from reliamq.telemetry.errors import describe
from reliamq.telemetry.redaction import Redact

__all__ = ["OutageRetries"]

REPEATED_ATTEMPT = 5
"""Its delay is 16 s. If another error ends this attempt, the retry is still blocking."""
GRACE_SECONDS = 3600.0
MAX_TRACKED_MESSAGES = 10_000
"""The hour of any further message begins once there is room."""


class OutageRetries:
    """Decides which failures of one consumer use no attempt."""

    def __init__(self, clock: Clock, redact: Redact) -> None:
        self._clock = clock
        self._redact = redact
        self._waiting_since: dict[str, float] = {}  # by message id, oldest first

    def retry(self, delivery: Delivery, error: Exception, handler: Handler) -> Retry | None:
        """Return a retry that uses no attempt, or None if the handler's retry policy decides."""
        if delivery.attempt < REPEATED_ATTEMPT:
            self._waiting_since.pop(delivery.message.id, None)  # a replayed dead letter gets a new hour
            return None
        if delivery.attempt >= DEFAULT_RETRY.attempts:  # the handler may have acted on `is_last_attempt`
            return None
        if not _may_wait_out(error, handler) or self._seconds_waited(delivery.message.id) >= GRACE_SECONDS:
            return None

        delay = DEFAULT_RETRY.delay(REPEATED_ATTEMPT)
        return Retry(delivery, delay, keep_order=True, counts=False, reason=self._redact(describe(error)))

    def _seconds_waited(self, message_id: str) -> float:
        now = self._clock.monotonic()
        waiting = self._waiting_since

        if message_id not in waiting:
            # After twice the grace period, a message is finished or has gone to another worker
            while waiting and now - next(iter(waiting.values())) > 2 * GRACE_SECONDS:
                del waiting[next(iter(waiting))]
            if len(waiting) < MAX_TRACKED_MESSAGES:
                waiting[message_id] = now

        return now - waiting.get(message_id, now)


def _may_wait_out(error: Exception, handler: Handler) -> bool:
    if handler.retry is not DEFAULT_RETRY or isinstance(error, DeadLetter | RetryAfter | EffectBusy | Undecodable):
        return False
    if handler.outage is not None and isinstance(error, handler.outage.on):  # the breaker's `patience` has passed
        return False
    return is_dependency_outage(error)
