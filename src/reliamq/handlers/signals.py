"""Exceptions that a handler raises on purpose to decide what happens to its message.

These classes do not inherit from `ReliamqError`, so that a user's `except ReliamqError` does not catch them.
"""

from __future__ import annotations

from datetime import timedelta

from reliamq.spi.arguments import check_time

__all__ = ["DeadLetter", "RetryAfter"]


class RetryAfter(Exception):
    """A handler raises this to get its message again after `delay`.

    The attempt counts as failed, so that nothing repeats for ever (C4).  reason: why, in one line for people.
    keep_order: whether later messages of the key wait; None: the retry policy decides.
    Raises ConfigurationError if `delay` is not a length of time.
    """

    def __init__(self, delay: timedelta, *, reason: str = "", keep_order: bool | None = None) -> None:
        check_time("RetryAfter: delay", delay, may_be_zero=True)
        self.delay, self.reason, self.keep_order = delay, reason, keep_order
        super().__init__(reason or f"asked to be tried again after {delay}")


class DeadLetter(Exception):
    """A handler raises this to give up its message at once (C5).  reason: why no attempt can succeed, for people."""

    def __init__(self, reason: str) -> None:
        self.reason = reason
        super().__init__(reason)
