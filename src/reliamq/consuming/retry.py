"""Decides whether a failed message is retried or dead-lettered."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime

from reliamq.handlers import Backoff, DeadLetter, RetryAfter
from reliamq.parts.tracebacks import shortened
from reliamq.spi import Ack, DeadLetterRecord, Delivery, EffectBusy, Release, Retry, Undecodable
from reliamq.telemetry.errors import describe, format_traceback

__all__ = ["DeadLettered", "Disposition", "after_crashes", "after_failure", "describe"]

MAX_REASON_CHARACTERS = 2_000
MAX_TRACEBACK_BYTES = 100_000
MIN_CRASHES = 2
"""The first crash could have been caused by any running message. After it, the message runs in isolation (C4)."""


@dataclass(frozen=True, slots=True)
class DeadLettered:
    """The decision to move a message to the dead-letter queue."""

    delivery: Delivery
    record: DeadLetterRecord  # it is stored before the message is acknowledged (C5)


Disposition = Ack | Retry | Release | DeadLettered


def after_failure(delivery: Delivery, error: Exception, policy: Backoff, *, handler: str) -> Disposition:
    """Return the disposition of a message after a failed attempt."""
    if isinstance(error, EffectBusy):
        return Retry(delivery, error.retry_after, keep_order=True, counts=False, reason=str(error))

    error_policy = policy.policy_for(error)
    is_permanent = isinstance(error, (DeadLetter, Undecodable, *policy.never))
    if is_permanent or delivery.attempt >= error_policy.attempts:
        trace = format_traceback(error, error.__traceback__)
        return _dead_letter(delivery, describe(error), trace, handler, delivery.attempt)

    if isinstance(error, RetryAfter):
        keep_order = policy.keeps_order(error.delay) if error.keep_order is None else error.keep_order
        return Retry(delivery, error.delay, keep_order=keep_order, reason=describe(error))

    delay = error_policy.delay(delivery.attempt)
    return Retry(delivery, delay, keep_order=policy.keeps_order(delay), reason=describe(error))


def after_crashes(delivery: Delivery, policy: Backoff, *, handler: str) -> DeadLettered | None:
    """Dead-letter a message that has crashed its process too often, or return None."""
    if delivery.crashes < max(MIN_CRASHES, policy.attempts - delivery.failures):
        return None

    starts = delivery.attempt - 1
    reason = f"its handler was started {starts} times and the process died {delivery.crashes} times in it"
    return _dead_letter(delivery, reason, "", handler, starts)


def _dead_letter(delivery: Delivery, reason: str, trace: str, handler: str, starts: int) -> DeadLettered:
    record = DeadLetterRecord(
        message=delivery.message,
        group=delivery.group,
        handler=handler,
        reason=reason[:MAX_REASON_CHARACTERS],
        traceback=shortened(trace, MAX_TRACEBACK_BYTES),
        attempts=starts,
        died_at=datetime.now(UTC),
        position=delivery.position,
    )
    return DeadLettered(delivery, record)
