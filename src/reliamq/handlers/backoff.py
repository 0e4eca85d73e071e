"""A handler's retry policy: how often a message is tried again, how soon, and whether its key waits meanwhile."""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from math import inf

from reliamq.spi.arguments import check_time, check_whole_number, need

__all__ = ["Backoff"]

MANY = 1000


@dataclass(frozen=True, slots=True)
class Backoff:
    """Decides when a failed message is tried again, and when it is given up.

    attempts: after how many failures and crashes the message becomes a dead letter.  A single crash is never enough.
    first: the delay after the first failure.  Each further delay is `factor` times longer, up to `ceiling`.
    jitter: from 0 to 1; a delay is shortened by a random part of up to this size, so that messages that failed together
        do not come back together.
    keep_order_up_to: for topics with keys.  During a delay up to this length later messages of the key wait.  During a
        longer delay the later messages go first (C6).  `timedelta.max` always keeps the order, and `timedelta(0)`
        never does.
    never: exceptions after which another attempt is pointless.  The message becomes a dead letter at once.
    on: policies for some exception classes.  That of the most specific class decides on the delays and `attempts`.
    Raises ConfigurationError that names the wrong field.
    """

    attempts: int = 8
    first: timedelta = timedelta(seconds=1)
    factor: float = 2.0
    ceiling: timedelta = timedelta(minutes=10)
    jitter: float = 0.2
    keep_order_up_to: timedelta = timedelta(seconds=30)
    never: tuple[type[Exception], ...] = ()
    on: Mapping[type[Exception], Backoff] = field(default_factory=dict)

    def __post_init__(self) -> None:
        check_whole_number("Backoff: attempts", self.attempts, least=1)
        check_time("Backoff: first", self.first, may_be_zero=True)
        check_time("Backoff: ceiling", self.ceiling, may_be_zero=True)
        check_time("Backoff: keep_order_up_to", self.keep_order_up_to, may_be_zero=True)
        need(self.ceiling >= self.first, "Backoff: ceiling", f"at least first={self.first}", self.ceiling)
        need(_is_number(self.factor) and 1 <= self.factor < inf, "Backoff: factor", "a number from 1 on", self.factor)
        need(_is_number(self.jitter) and 0 <= self.jitter <= 1, "Backoff: jitter", "a number from 0 to 1", self.jitter)
        self._check_exceptions()

    def _check_exceptions(self) -> None:
        single = f"({self.never.__name__},)" if isinstance(self.never, type) else "(ValueError,)"
        wanted = f"a tuple of exception classes, such as {single}"
        fine = isinstance(self.never, tuple) and all(map(_is_exception, self.never))
        need(fine, "Backoff: never", wanted, self.never)
        need(isinstance(self.on, Mapping), "Backoff: on", "a mapping of exception classes to Backoff", self.on)
        for kind, policy in self.on.items():
            need(_is_exception(kind), "Backoff: a key of on", "an exception class", kind)
            need(isinstance(policy, Backoff), f"Backoff: on {kind.__name__}", "a Backoff", policy)

    def policy_for(self, error: Exception) -> Backoff:
        """Return the policy whose delays and `attempts` count after an exception: one in `on`, or this policy."""
        for kind in type(error).__mro__:
            if kind in self.on:
                return self.on[kind]
        return self

    def delay(self, failures: int) -> timedelta:
        """Return how long a message waits after this number of failed attempts.  A part of the delay is random."""
        seconds = self._seconds(failures)
        return timedelta(seconds=seconds * random.uniform(1 - self.jitter, 1))  # noqa: S311  # spreads load, no secret

    def keeps_order(self, delay: timedelta) -> bool:
        """Return whether later messages of the same key wait during this delay."""
        return delay <= self.keep_order_up_to

    def longest(self) -> timedelta:
        """Return how long all delays of a message can take together.  Processed ids must be kept for longer (I5).

        Delays that a handler chooses itself (`RetryAfter`) are not known, and come on top.
        """
        policies = (self, *self.on.values())
        most = max(policy.attempts for policy in policies)
        # Errors of different policies may follow one another, so the longest delay after each failure counts
        delays = (
            max(policy._seconds(n) for policy in policies if n < policy.attempts) for n in range(1, min(most, MANY))
        )
        # Whoever tries for ever gets a number that may be too large, and gets it at once
        rest = max(0, most - MANY) * max(policy._seconds(policy.attempts) for policy in policies)
        return timedelta(seconds=min(sum(delays) + rest, timedelta.max.total_seconds() / 2))

    def _seconds(self, failures: int) -> float:
        ceiling = self.ceiling.total_seconds()
        try:
            return min(self.first.total_seconds() * float(self.factor) ** (failures - 1), ceiling)
        except OverflowError:  # the number is too large for a float, and so above every ceiling
            return ceiling if self.first else 0.0


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def _is_exception(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, Exception)
