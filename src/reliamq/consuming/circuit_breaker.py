"""Decides when a handler pauses because another system is down, which message tries next, and whose failure counts.

    running ── `after` failures in a row ──► paused ── the pause is over ──► one message tries
       ▲                                         ▲──────── it fails ────────────┤
       └─────────────────────────────────────────────────── it succeeds ────────┘

A poison message raises the same error as an outage, and the success of a later call does not tell the two apart: that
call may have returned without using the other system.  So only `Outage.patience` makes such failures count as
attempts.  Until then, a message that keeps failing while others succeed may be poison, and backs off on its own.

No function here awaits.  All times are monotonic seconds of the application's clock.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from math import inf

from reliamq.consuming.postponed import Postponed
from reliamq.consuming.retry import describe
from reliamq.handlers import Backoff, DeadLetter, Outage, RetryAfter
from reliamq.runtime.clock import Clock
from reliamq.spi import EffectBusy, Undecodable

__all__ = ["Breaker", "Call"]

logger = logging.getLogger("reliamq.consuming")
PAUSES = "%s pauses after %d failures in a row; one message tries in %g s, and no attempt counts: %s"
PAUSED = "its handler pauses, because another system is down"
POSSIBLE_POISON = "%s: message %s keeps failing while others succeed; its attempts count in %.0f s: %s"
STEP_ASIDE_SECONDS = 1.0
RETURNS_A_SECOND = 200
"""A large backlog comes back at this pace after a pause, so that an outage keeps neither worker nor broker busy."""
MOST_REMEMBERED = 10_000


@dataclass(frozen=True, slots=True)
class Call:
    """A call of the handler.  message: the id of its message; None for a batch.  number: grows with each call."""

    message: str | None
    number: int


@dataclass(slots=True)
class _Failures:
    """The failures of one message.

    since: the time of its first failure.  first: the number of the newest call then.  last: that of its own last call.
    seen_at: when it last failed or was postponed.  may_be_poison: it has failed again after a later call succeeded.
    """

    since: float
    first: int
    last: int = 0
    seen_at: float = 0.0
    may_be_poison: bool = False


@dataclass(slots=True)
class _Pause:
    """The time until the next message tries.  An outage, which `began` earlier, has one pause after another.

    oldest: the lowest number of a last call among the postponed messages; 0 if one of them has never failed.
    stepped_aside: the messages that have let another message try first.
    """

    began: float
    seconds: float
    until: float
    trial: Call | None = None
    postponed: int = 0
    oldest: float = inf
    stepped_aside: set[str] = field(default_factory=set)


class Breaker:
    """Watches the calls of one handler in one member of a group.  label: names the handler in the log."""

    def __init__(self, outage: Outage, retry: Backoff, label: str, clock: Clock) -> None:
        self._outage, self._retry, self._label, self._clock = outage, retry, label, clock
        self._shortest, self._longest = outage.pause.total_seconds(), outage.longest_pause.total_seconds()
        self._patience = outage.patience.total_seconds()
        self._calls = self._last_success = 0  # numbers of calls
        self._failures: dict[str, _Failures] = {}
        self._in_a_row, self._failed_in_a_row = 0, set[str]()  # the failures, and their messages
        self._pause: _Pause | None = None

    @property
    def has_doubts(self) -> bool:
        """True if the other system may be down, because a call has failed and none has succeeded since."""
        return self._in_a_row > 0

    @property
    def is_paused(self) -> bool:
        """True during an outage, unless no message has come to try for a long time."""
        return self._pause is not None and self._clock.monotonic() < self._pause.until + self._longest

    # --- before a call ---------------------------------------------------------------------------------------------

    def admit(self, message: str | None) -> Call:
        """Let a call begin, or raise Postponed.  Call `leave` at its end.  message: its id; None for a batch."""
        self._calls += 1
        call = Call(message, self._calls)
        if self._pause is not None:
            if message is None:  # a batch could not tell which of its messages fails
                raise Postponed(self._shortest, PAUSED)
            self._mark_seen(message)
            self._check_turn(message, self._pause)
            self._pause.trial = call
        return call

    def _mark_seen(self, message: str) -> None:
        """Keep the failures of a message from being evicted while it waits for a trial call."""
        if (failures := self._failures.pop(message, None)) is not None:
            failures.seen_at = self._clock.monotonic()
            self._failures[message] = failures

    def _check_turn(self, message: str, pause: _Pause) -> None:
        """Raise Postponed unless this message may try whether the outage is over."""
        last = self._failures[message].last if message in self._failures else 0
        left = pause.until - self._clock.monotonic()
        if pause.trial is not None:
            raise self._postpone(pause, last, max(left, self._shortest))
        # The same one or two messages may have failed again and again, and they may be poison
        is_new_witness = not last and len(self._failed_in_a_row) < self._outage.after
        if left > 0 and not is_new_witness:
            raise self._postpone(pause, last, max(left, min(STEP_ASIDE_SECONDS, self._shortest)))
        # It steps aside only once, because the other message may have gone to another worker
        if last > pause.oldest and message not in pause.stepped_aside:
            pause.stepped_aside.add(message)
            raise Postponed(STEP_ASIDE_SECONDS, PAUSED)

    def _postpone(self, pause: _Pause, last: int, seconds: float) -> Postponed:
        pause.postponed, pause.oldest = pause.postponed + 1, min(pause.oldest, last)
        return Postponed(seconds + min(pause.postponed // RETURNS_A_SECOND, self._longest), PAUSED)

    # --- after a call ----------------------------------------------------------------------------------------------

    def leave(self, call: Call) -> None:
        """Note that a call has ended, in whatever way.  If a trial has shown nothing, the next message may try."""
        if self._pause is not None and self._pause.trial is call:
            self._pause.trial = None

    def succeeded(self, call: Call) -> None:
        """Note that a call has returned without an error."""
        self._last_success = max(self._last_success, call.number)
        if call.message is not None:
            self._failures.pop(call.message, None)
        if self._pause is not None:
            if self._pause.trial is not call:  # it began before the outage
                return
            seconds = self._clock.monotonic() - self._pause.began
            logger.warning("%s goes on after a pause of %.0f s", self._label, seconds)
        self._pause, self._in_a_row = None, 0
        self._failed_in_a_row.clear()

    def excuse(self, call: Call, error: Exception) -> Postponed | None:
        """Note that a call has failed.  Return how its message waits, or None if the failure counts as an attempt."""
        if not self._may_be_outage(error):
            return None
        now = self._clock.monotonic()
        failures = self._remember(call, now)
        failing_for = now - failures.since

        if failures.first < self._last_success and not failures.may_be_poison:
            failures.may_be_poison = True
            logger.warning(
                POSSIBLE_POISON, self._label, call.message, max(0, self._patience - failing_for), describe(error)
            )

        # Possible poison messages alone do not open the breaker, because they would delay all others
        if self.has_doubts or not failures.may_be_poison:
            self._count(call, error, now, may_be_poison=failures.may_be_poison)

        if failing_for >= self._patience:
            return None
        if self._pause is not None:
            return Postponed(max(self._pause.until - now, self._shortest), describe(error))

        seconds = self._retry.policy_for(error).delay(1).total_seconds()
        if failures.may_be_poison:  # the delay doubles with each failure
            seconds = max(seconds, min(failing_for, self._longest, self._patience - failing_for))
        return Postponed(seconds, describe(error))

    def _may_be_outage(self, error: Exception) -> bool:
        if isinstance(error, (DeadLetter, RetryAfter, EffectBusy, Undecodable, *self._retry.never)):
            return False
        if isinstance(error, ExceptionGroup) and all(map(self._may_be_outage, error.exceptions)):  # from a task group
            return True
        return isinstance(error, self._outage.on)

    def _remember(self, call: Call, now: float) -> _Failures:
        """Return the failures of a call's message, with this one.  Those of a batch are not kept."""
        failures = _Failures(now, self._calls)
        if call.message is not None:
            # A trial call is remembered beyond the limit, or its message would look new and could take every trial.
            # Trial calls are too rare to fill the memory.
            is_trial = self._pause is not None and self._pause.trial is call
            if call.message in self._failures or self._make_room(now) or is_trial:
                failures = self._failures.pop(call.message, failures)
                self._failures[call.message] = failures

        failures.last = call.number
        failures.seen_at = now
        return failures

    def _make_room(self, now: float) -> bool:
        """Return whether the failures of one more message can be remembered."""
        if len(self._failures) < MOST_REMEMBERED:
            return True

        # A message that is still being retried must stay, or its patience would never run out
        message, oldest = next(iter(self._failures.items()))
        if now - oldest.seen_at <= self._patience + self._longest:
            return False

        del self._failures[message]  # it has become a dead letter, or has gone to another worker
        return True

    def _count(self, call: Call, error: Exception, now: float, *, may_be_poison: bool) -> None:
        """Add a failure to those in a row, and begin a pause, or a longer one, if it is time."""
        self._in_a_row += 1
        if call.message is not None and not may_be_poison and len(self._failed_in_a_row) < self._outage.after:
            self._failed_in_a_row.add(call.message)
        if self._pause is None and self._in_a_row >= self._outage.after:
            self._pause = _Pause(now, self._shortest, now + self._shortest)
            logger.warning(PAUSES, self._label, self._in_a_row, self._shortest, describe(error))
        elif self._pause is not None and self._pause.trial is call:
            seconds = min(2 * self._pause.seconds, self._longest)
            self._pause = _Pause(self._pause.began, seconds, now + seconds)
