"""A handler's retry policy: how often and how soon a message is retried, and whether the retry blocks its key."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from math import inf

from reliamq.runtime.backoff import exponential_delay, with_jitter
from reliamq.runtime.text import describe_duration
from reliamq.spi.arguments import check_time, check_whole_number, need

__all__ = ["DEFAULT_RETRY", "Backoff", "average_delay"]

MAX_SUMMED_ATTEMPTS = 1000


@dataclass(frozen=True, slots=True)
class Backoff:
    """Retries a failed message with exponential backoff, and dead-letters it after the last attempt.

    Attributes:
        attempts: The number of failures and crashes after which the message is dead-lettered. A single crash is never
            enough.
        first: The delay after the first failure.
        factor: Each further delay is this many times longer than the previous one.
        ceiling: The maximum delay.
        jitter: From 0 to 1. Each delay is shortened by a random fraction of up to this size, so that messages that
            failed together are not retried together.
        keep_order_up_to: Retries with a delay up to this long are blocking: later messages with the same key wait.
            Longer ones are non-blocking (C6). A delay with jitter is judged by its average, so chance never decides.
            `timedelta.max` always keeps the order, and `timedelta(0)` never does.
        never: Exceptions that are not retried. The message is dead-lettered immediately.
        on: Policies for specific exception classes. The most specific match sets the delays and `attempts`.

    Raises:
        ConfigurationError: A field is invalid.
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
        wanted = f"at least first ({describe_duration(self.first)})"
        need(self.ceiling >= self.first, "Backoff: ceiling", wanted, self.ceiling)
        need(_is_number(self.factor) and 1 <= self.factor < inf, "Backoff: factor", "a number from 1 on", self.factor)
        need(_is_number(self.jitter) and 0 <= self.jitter <= 1, "Backoff: jitter", "a number from 0 to 1", self.jitter)
        self._check_exceptions()

    def _check_exceptions(self) -> None:
        example = f"({self.never.__name__},)" if isinstance(self.never, type) else "(ValueError,)"
        is_valid = isinstance(self.never, tuple) and all(map(_is_exception, self.never))
        need(is_valid, "Backoff: never", f"a tuple of exception classes, such as {example}", self.never)

        need(isinstance(self.on, Mapping), "Backoff: on", "a mapping of exception classes to Backoff", self.on)
        for kind, policy in self.on.items():
            need(_is_exception(kind), "Backoff: a key of on", "an exception class", kind)
            need(isinstance(policy, Backoff), f"Backoff: on {kind.__name__}", "a Backoff", policy)

    def policy_for(self, error: Exception) -> Backoff:
        """Return the policy that sets the delays and `attempts` for an exception: an entry of `on`, or this policy."""
        for kind in type(error).__mro__:
            if kind in self.on:
                return self.on[kind]
        return self

    def delay(self, failures: int) -> timedelta:
        """Return the delay after this number of failed attempts, with jitter applied."""
        return timedelta(seconds=with_jitter(self._seconds(failures), self.jitter))

    def keeps_order(self, delay: timedelta) -> bool:
        """Return whether a retry with this delay is blocking, so that later messages with the same key wait."""
        return delay <= self.keep_order_up_to

    def longest(self) -> timedelta:
        """Return the maximum total of a message's retry delays. Processed ids must be kept longer than this (I5).

        Delays that a handler requests with `RetryAfter` are unknown, and are not included.
        """
        policies = (self, *self.on.values())
        max_attempts = max(policy.attempts for policy in policies)

        # Errors of different policies may alternate, so take the longest delay after each failure
        delays = (
            max(policy._seconds(failures) for policy in policies if failures < policy.attempts)
            for failures in range(1, min(max_attempts, MAX_SUMMED_ATTEMPTS))
        )

        # For practically unlimited attempts, an upper bound avoids a very long loop
        longest_delay = max(policy._seconds(policy.attempts) for policy in policies)
        rest = max(0, max_attempts - MAX_SUMMED_ATTEMPTS) * longest_delay
        return timedelta(seconds=min(sum(delays) + rest, timedelta.max.total_seconds() / 2))

    def _seconds(self, failures: int) -> float:
        ceiling = self.ceiling.total_seconds()
        return exponential_delay(self.first.total_seconds(), steps=failures - 1, ceiling=ceiling, factor=self.factor)


def average_delay(policy: Backoff, failures: int) -> timedelta:
    """Return the middle of the range from which jitter draws the delay after this number of failed attempts."""
    if type(policy).delay is not Backoff.delay:  # a subclass has its own formula
        return policy.delay(failures)
    return timedelta(seconds=policy._seconds(failures) * (1 - policy.jitter / 2))


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def _is_exception(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, Exception)


DEFAULT_RETRY = Backoff()
"""The policy without `retry=`. Its identity tells it from an explicit `Backoff()`, which waits out no outage."""
