"""Decides whether a failed message is retried or dead-lettered."""

from __future__ import annotations

from contextvars import Context, copy_context
from dataclasses import dataclass, field
from datetime import UTC, datetime

from reliamq.handlers import Backoff, DeadLetter, RetryAfter
from reliamq.handlers.backoff import average_delay
from reliamq.parts.tracebacks import shortened
from reliamq.spi import Ack, DeadLetterRecord, Delivery, EffectBusy, Release, Retry, Undecodable
from reliamq.telemetry.errors import describe, format_user_traceback
from reliamq.telemetry.redaction import Redact

__all__ = ["DeadLettered", "Disposition", "after_crashes", "after_failure", "describe"]

MAX_REASON_CHARACTERS = 2_000
MAX_TRACEBACK_BYTES = 100_000
MIN_CRASHES = 2
"""The first crash could have been caused by any running message. After it, the message runs in isolation (C4)."""
MAX_HOOK_CRASHES = 3
"""After this many crashes beyond a message's limit, the hooks for its dead letter are assumed to cause them."""


@dataclass(frozen=True, slots=True, repr=False)  # error trackers send the repr of local variables
class DeadLettered:
    """The decision to move a message to the dead-letter queue.

    Attributes:
        delivery: The delivery to acknowledge.
        record: The dead letter, which is stored before the message is acknowledged (C5).
        error: The exception to report once it is stored, or None if the message has crashed its process.
        skips_hooks: Whether the `on_dead_letter` hooks must not be called, because they may crash the process.
        context: The context of the last attempt, in which the report and the hooks run.
    """

    delivery: Delivery
    record: DeadLetterRecord
    error: Exception | None = None
    skips_hooks: bool = False
    context: Context = field(default_factory=copy_context)


Disposition = Ack | Retry | Release | DeadLettered


def after_failure(
    delivery: Delivery, error: Exception, policy: Backoff, *, handler: str, redact: Redact
) -> Disposition:
    """Return the disposition of a message after a failed attempt."""
    if isinstance(error, EffectBusy):
        return Retry(delivery, error.retry_after, keep_order=True, counts=False, reason=redact(str(error)))

    reason = redact(describe(error))
    error_policy = policy.policy_for(error)
    is_permanent = isinstance(error, (DeadLetter, Undecodable, *policy.never))
    if is_permanent or delivery.attempt >= error_policy.attempts:
        trace = format_user_traceback(error, redact)
        return DeadLettered(delivery, _record(delivery, reason, trace, handler, delivery.attempt), error)

    if isinstance(error, RetryAfter):
        keep_order = policy.keeps_order(error.delay) if error.keep_order is None else error.keep_order
        return Retry(delivery, error.delay, keep_order=keep_order, reason=reason)

    delay = error_policy.delay(delivery.attempt)
    keep_order = policy.keeps_order(average_delay(error_policy, delivery.attempt))
    if keep_order and not policy.keeps_order(delay):
        delay = policy.keep_order_up_to
    return Retry(delivery, delay, keep_order=keep_order, reason=reason)


def after_crashes(delivery: Delivery, policy: Backoff, *, handler: str) -> DeadLettered | None:
    """Dead-letter a message that has crashed its process too often, or return None."""
    max_crashes = max(MIN_CRASHES, policy.attempts - delivery.failures)
    if delivery.crashes < max_crashes:
        return None

    starts = delivery.attempt - 1
    reason = f"its handler was started {starts} times and the process died {delivery.crashes} times in it"
    record = _record(delivery, reason, "", handler, starts)
    return DeadLettered(delivery, record, skips_hooks=delivery.crashes >= max_crashes + MAX_HOOK_CRASHES)


def _record(delivery: Delivery, reason: str, trace: str, handler: str, starts: int) -> DeadLetterRecord:
    return DeadLetterRecord(
        message=delivery.message,
        group=delivery.group,
        handler=handler,
        reason=reason[:MAX_REASON_CHARACTERS],
        traceback=shortened(trace, MAX_TRACEBACK_BYTES),
        attempts=starts,
        died_at=datetime.now(UTC),
        position=delivery.position,
    )
