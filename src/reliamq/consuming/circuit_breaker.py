"""The state machine behind `CircuitBreaker`: when it opens, which message makes the trial call, whose failure counts.

    closed ── `after` consecutive failures ──► open ── `pause` has passed ──► half-open
       ▲                                         ▲──── the trial call fails ──────┤
       └────────────────────────────────────────────── the trial call succeeds ───┘

A poison message raises the same error as an outage, and the success of a later call does not tell the two apart: that
call may have returned without using the downstream system. So only `CircuitBreaker.patience` makes such failures count
as attempts. Until then, a message that keeps failing while others succeed may be poison, and backs off on its own.

No function here awaits. All times are monotonic seconds of the application's clock.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from enum import Enum
from math import inf

from reliamq.consuming.postponed import Postponed
from reliamq.consuming.retry import describe
from reliamq.handlers import Backoff, CircuitBreaker, DeadLetter, RetryAfter
from reliamq.runtime.backoff import exponential_delay
from reliamq.runtime.clock import Clock
from reliamq.spi import EffectBusy, Undecodable

__all__ = ["BreakerState", "BreakerStateMachine", "Call"]

logger = logging.getLogger("reliamq.consuming")
OPENED = "%s: circuit breaker opened after %d consecutive failures; trial call in %g s, and no attempt counts: %s"
OPEN_REASON = "the circuit breaker of its handler is open"
POSSIBLE_POISON = "%s: message %s keeps failing while others succeed; its attempts count in %.0f s: %s"
YIELD_SECONDS = 1.0
"""How long a message waits when it leaves the trial call to another message."""
REDELIVERIES_PER_SECOND = 200
"""Postponed messages are spread out at this rate, so that an outage keeps neither the worker nor the broker busy."""
MAX_TRACKED_MESSAGES = 10_000


class BreakerState(Enum):
    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half-open"


@dataclass(frozen=True, slots=True)
class Call:
    """One call of the handler.

    Attributes:
        message_id: The id of its message, or None for a batch.
        number: Increases with each call.
    """

    message_id: str | None
    number: int


@dataclass(slots=True)
class _Failures:
    """The failure history of one message.

    Attributes:
        since: The time of its first failure.
        first_call: The number of the handler's latest call at that time.
        last_call: The number of its own latest call.
        seen_at: When it last failed or was postponed.
        may_be_poison: It has failed again after a later call succeeded.
    """

    since: float
    first_call: int
    last_call: int = 0
    seen_at: float = 0.0
    may_be_poison: bool = False


@dataclass(slots=True)
class _OpenPeriod:
    """The time from the opening of the breaker, or from a failed trial call, to the end of the next trial call.

    Attributes:
        opened_at: When the breaker first opened in this outage.
        seconds: How long it stays open in this period.
        until: When it becomes half-open.
        trial: The running trial call.
        postponed: How many messages were postponed in this period.
        oldest_call: The lowest `last_call` among them, or 0 if one of them has never failed.
        yielded: The messages that have left the trial call to another message.
    """

    opened_at: float
    seconds: float
    until: float
    trial: Call | None = None
    postponed: int = 0
    oldest_call: float = inf
    yielded: set[str] = field(default_factory=set)


class BreakerStateMachine:
    """The circuit breaker of one handler in one consumer. `label` names the handler in the log."""

    def __init__(self, options: CircuitBreaker, retry: Backoff, label: str, clock: Clock) -> None:
        self._options = options
        self._retry = retry
        self._label = label
        self._clock = clock
        self._min_pause = options.pause.total_seconds()
        self._max_pause = options.longest_pause.total_seconds()
        self._grace_period = options.patience.total_seconds()

        self._calls = 0
        self._last_success = 0  # the number of a call
        self._failures: dict[str, _Failures] = {}
        self._streak = 0  # consecutive failures
        self._streak_messages: set[str] = set()
        self._period: _OpenPeriod | None = None  # None while closed

    @property
    def state(self) -> BreakerState:
        if self._period is None:
            return BreakerState.CLOSED
        if self._period.trial is None and self._clock.monotonic() < self._period.until:
            return BreakerState.OPEN
        return BreakerState.HALF_OPEN

    @property
    def is_failing(self) -> bool:
        """True if the downstream system may be down, because a call has failed and none has succeeded since."""
        return self._streak > 0

    @property
    def is_paused(self) -> bool:
        """True while open or half-open, unless no message has arrived for a trial call in a long time."""
        return self._period is not None and self._clock.monotonic() < self._period.until + self._max_pause

    # --- before a call ---------------------------------------------------------------------------------------------

    def admit(self, message_id: str | None) -> Call:
        """Start a call, or raise Postponed. Call `leave` when it has ended. `message_id` is None for a batch."""
        self._calls += 1
        call = Call(message_id, self._calls)

        if self._period is not None:
            if message_id is None:  # a batch could not show which of its messages fails
                raise Postponed(self._min_pause, OPEN_REASON)
            self._mark_seen(message_id)
            self._check_may_try(message_id, self._period)
            self._period.trial = call
        return call

    def _mark_seen(self, message_id: str) -> None:
        """Keep the failures of a message from being evicted while it waits for a trial call."""
        if (failures := self._failures.pop(message_id, None)) is not None:
            failures.seen_at = self._clock.monotonic()
            self._failures[message_id] = failures

    def _check_may_try(self, message_id: str, period: _OpenPeriod) -> None:
        """Raise Postponed unless this message may make the trial call."""
        last_call = self._failures[message_id].last_call if message_id in self._failures else 0
        remaining = period.until - self._clock.monotonic()
        if period.trial is not None:
            raise self._postpone(period, last_call, max(remaining, self._min_pause))

        # If the same one or two messages opened the breaker, they may be poison, so a new message may try early
        may_try_early = not last_call and len(self._streak_messages) < self._options.after
        if self.state is BreakerState.OPEN and not may_try_early:
            raise self._postpone(period, last_call, max(remaining, min(YIELD_SECONDS, self._min_pause)))

        # Prefer the message that was tried longest ago. Yield only once, as that one may have gone to another worker.
        if last_call > period.oldest_call and message_id not in period.yielded:
            period.yielded.add(message_id)
            raise Postponed(YIELD_SECONDS, OPEN_REASON)

    def _postpone(self, period: _OpenPeriod, last_call: int, seconds: float) -> Postponed:
        period.postponed += 1
        period.oldest_call = min(period.oldest_call, last_call)
        return Postponed(seconds + min(period.postponed // REDELIVERIES_PER_SECOND, self._max_pause), OPEN_REASON)

    # --- after a call ----------------------------------------------------------------------------------------------

    def leave(self, call: Call) -> None:
        """Record the end of a call, whatever its outcome. After an inconclusive trial, the next message may try."""
        if self._period is not None and self._period.trial is call:
            self._period.trial = None

    def record_success(self, call: Call) -> None:
        """Record that a call has returned without an error."""
        self._last_success = max(self._last_success, call.number)
        if call.message_id is not None:
            self._failures.pop(call.message_id, None)

        if self._period is not None:
            if self._period.trial is not call:  # it started before the breaker opened
                return
            seconds = self._clock.monotonic() - self._period.opened_at
            logger.warning("%s: circuit breaker closed after %.0f s", self._label, seconds)

        self._period = None
        self._streak = 0
        self._streak_messages.clear()

    def record_failure(self, call: Call, error: Exception) -> Postponed | None:
        """Record a failed call. Return how its message is postponed, or None if the failure counts as an attempt."""
        if not self._may_be_outage(error):
            return None

        now = self._clock.monotonic()
        failures = self._track(call, now)
        failing_for = now - failures.since

        if failures.first_call < self._last_success and not failures.may_be_poison:
            failures.may_be_poison = True
            logger.warning(
                POSSIBLE_POISON, self._label, call.message_id, max(0, self._grace_period - failing_for), describe(error)
            )

        # Possible poison messages alone do not open the breaker, because they would delay all others
        if self.is_failing or not failures.may_be_poison:
            self._extend_streak(call, error, now, may_be_poison=failures.may_be_poison)

        if failing_for >= self._grace_period:
            return None
        if self._period is not None:
            return Postponed(max(self._period.until - now, self._min_pause), describe(error))

        seconds = self._retry.policy_for(error).delay(1).total_seconds()
        if failures.may_be_poison:  # the delay doubles with each failure
            seconds = max(seconds, min(failing_for, self._max_pause, self._grace_period - failing_for))
        return Postponed(seconds, describe(error))

    def _may_be_outage(self, error: Exception) -> bool:
        if isinstance(error, (DeadLetter, RetryAfter, EffectBusy, Undecodable, *self._retry.never)):
            return False
        if isinstance(error, ExceptionGroup) and all(map(self._may_be_outage, error.exceptions)):  # from a task group
            return True
        return isinstance(error, self._options.on)

    def _track(self, call: Call, now: float) -> _Failures:
        """Add a failure to the history of the call's message, and return that history. A batch's is not kept."""
        failures = _Failures(now, self._calls)
        if call.message_id is not None:
            # A trial call is tracked beyond the limit, or its message would look new and could take every trial.
            # Trial calls are too rare to fill the memory.
            is_trial = self._period is not None and self._period.trial is call
            if call.message_id in self._failures or self._make_room(now) or is_trial:
                failures = self._failures.pop(call.message_id, failures)
                self._failures[call.message_id] = failures

        failures.last_call = call.number
        failures.seen_at = now
        return failures

    def _make_room(self, now: float) -> bool:
        """Evict a stale history if necessary, and return whether one more message can be tracked."""
        if len(self._failures) < MAX_TRACKED_MESSAGES:
            return True

        # A message that is still being retried must stay, or its grace period would never end
        message_id, oldest = next(iter(self._failures.items()))
        if now - oldest.seen_at <= self._grace_period + self._max_pause:
            return False

        del self._failures[message_id]  # it was dead-lettered, or has gone to another worker
        return True

    def _extend_streak(self, call: Call, error: Exception, now: float, *, may_be_poison: bool) -> None:
        """Count a consecutive failure. Open the breaker at the threshold, or reopen it after a failed trial call."""
        self._streak += 1
        if call.message_id is not None and not may_be_poison and len(self._streak_messages) < self._options.after:
            self._streak_messages.add(call.message_id)

        if self._period is None and self._streak >= self._options.after:
            self._period = _OpenPeriod(now, self._min_pause, now + self._min_pause)
            logger.warning(OPENED, self._label, self._streak, self._min_pause, describe(error))
        elif self._period is not None and self._period.trial is call:
            seconds = exponential_delay(self._period.seconds, steps=1, ceiling=self._max_pause)
            self._period = _OpenPeriod(self._period.opened_at, seconds, now + seconds)
