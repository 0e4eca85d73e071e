"""Postpones messages whose type or stored form is unknown, until a newer worker can handle them (C14)."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from datetime import timedelta

from reliamq.parts.shares import LONG
from reliamq.runtime.clock import Clock
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.spi import Delivery, Retry

__all__ = ["NON_BLOCKING_SECONDS", "UnknownTypes"]

logger = logging.getLogger("reliamq.consuming")
MIN_DELAY_SECONDS = 1.0
MAX_DELAY_SECONDS = 15.0
NON_BLOCKING_SECONDS = LONG.total_seconds() + 1  # long enough for the message to wait outside its partition
WAITING = "group '%s': %s; its messages wait %.0f s more for a worker that does, and then become dead letters"
MAX_TYPES = 1000
"""Further types share one timer, because a faulty producer may give each message a different type."""


@dataclass(slots=True)
class _Timer:
    began: float
    last_seen: float
    log_throttle: LogThrottle


class UnknownTypes:
    """Decides how long the messages of each unknown type wait in one consumer.

    Waiting uses up no attempts, so that the newer version gets all of them. The timer runs per type and not per
    message, so that a key with many such messages waits only once.

    Args:
        timeout: After how long the messages are dead-lettered.
        clock: The application's clock.
        keep_order: Whether later messages with the same keys wait too.
    """

    def __init__(self, timeout: timedelta, clock: Clock, *, keep_order: bool) -> None:
        self.timeout = timeout
        self._clock = clock
        self._keep_order = keep_order
        self._timers: dict[str, _Timer] = {}

    def wait(self, delivery: Delivery, unknown: str) -> Retry | None:
        """Return the retry for a message, or None if messages of its kind have waited long enough.

        Args:
            delivery: The message.
            unknown: What the worker does not know, such as `type 'Order'`. Each value counts as one type.
        """
        now = self._clock.monotonic()
        message = delivery.message
        timer = self._timer_of(unknown, now)
        remaining = timer.began + self.timeout.total_seconds() - now
        if remaining <= 0:
            return None

        reason = f"topic '{message.topic}' does not know {unknown}"
        if timer.log_throttle.admit():
            logger.warning(WAITING, delivery.group, reason, remaining)

        is_blocking = self._keep_order and message.key is not None
        if is_blocking:
            seconds = min(max(MIN_DELAY_SECONDS, (now - timer.began) / 4), MAX_DELAY_SECONDS)
        else:
            seconds = NON_BLOCKING_SECONDS

        delay = timedelta(seconds=min(seconds, remaining))
        return Retry(delivery, delay, keep_order=is_blocking, counts=False, reason=reason)

    def _timer_of(self, unknown: str, now: float) -> _Timer:
        """Return the timer of a type. It restarts if no such message has arrived for a long time."""
        if unknown not in self._timers and len(self._timers) >= MAX_TYPES:
            unknown = ""

        timer = self._timers.get(unknown)
        if timer is None or now - timer.last_seen > self.timeout.total_seconds() + 2 * NON_BLOCKING_SECONDS:
            timer = _Timer(now, now, LogThrottle(clock=self._clock))
            self._timers[unknown] = timer

        timer.last_seen = now
        return timer
