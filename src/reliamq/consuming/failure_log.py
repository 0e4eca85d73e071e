"""Logs one line for each failed attempt. Repeated failures get a count, and a traceback only once a minute.

While a store is unavailable, every message fails every few seconds with `EffectBusy`. These lines are rate limited.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from functools import lru_cache
from types import TracebackType

from reliamq.consuming.retry import DeadLettered, Disposition, describe
from reliamq.handlers import DeadLetter, RetryAfter
from reliamq.runtime.outage_log import OutageLog
from reliamq.spi import Delivery, EffectBusy, Retry, Undecodable

__all__ = ["FailureLog"]

logger = logging.getLogger("reliamq.consuming")
TRACEBACK_INTERVAL_SECONDS = 60.0
"""A traceback is repeated after this time, so that a reader finds one nearby in any part of the log."""
MAX_OUTAGE_CAUSES = 256
CALLER_MODULES = ("reliamq.consuming.pipeline", "reliamq.consuming.invoker")


class FailureLog:
    """Logs the failures of one group. Failures are of one kind if the same handler line raises the same class."""

    def __init__(self) -> None:
        self._counts: Counter[object] = Counter()
        self._next_traceback_at: dict[object, float] = {}
        self._outage_log = lru_cache(MAX_OUTAGE_CAUSES)(lambda cause: OutageLog(logger))

    def write(self, delivery: Delivery, error: Exception, disposition: Disposition) -> None:
        """Log the error that ended an attempt, and the disposition of the message."""
        message = delivery.message
        text = "message %s (%s), topic %s, group %s, attempt %d: %s; next: %s"
        arguments = (
            message.id,
            message.type,
            message.topic,
            delivery.group,
            delivery.attempt,
            describe(error),
            _describe_disposition(disposition),
        )
        if isinstance(error, EffectBusy):
            self._outage_log(_cause_of(error)).warning(text, *arguments)
            return

        trace = _handler_traceback(error)
        count = ""
        exc_info = None

        if trace is not None:
            kind = (type(error), trace.tb_frame.f_code, trace.tb_lineno)
            self._counts[kind] += 1
            count = f"; failure {self._counts[kind]} of this kind" if self._counts[kind] > 1 else ""
            exc_info = (type(error), error, trace) if self._is_traceback_due(kind) else None

        logger.warning(text + "%s", *arguments, count, exc_info=exc_info)  # noqa: G003

    def write_batch(self, group: str, size: int, error: BaseException) -> None:
        """Log the error that ended the attempt of a batch."""
        log = self._outage_log(f"batch: {_cause_of(error)}") if isinstance(error, EffectBusy) else logger
        reason = describe(error).partition("\n")[0]
        log.warning("group %s: a batch of %d messages failed; handling them one at a time: %s", group, size, reason)

    def _is_traceback_due(self, kind: object) -> bool:
        now = time.monotonic()
        if now < self._next_traceback_at.get(kind, 0) and not logger.isEnabledFor(logging.DEBUG):
            return False

        self._next_traceback_at[kind] = now + TRACEBACK_INTERVAL_SECONDS
        return True


def _cause_of(error: EffectBusy) -> str:
    """Return the start of the error's text, which has none of the details that differ between attempts."""
    return str(error).partition(":")[0].partition(";")[0]


def _handler_traceback(error: Exception) -> TracebackType | None:
    """Return the traceback from the handler's frame on, or None if the error indicates no bug in the user's code."""
    if isinstance(error, DeadLetter | RetryAfter | Undecodable):
        return None

    trace = error.__traceback__
    current = trace
    while current is not None:
        if current.tb_frame.f_globals.get("__name__") in CALLER_MODULES:
            trace = current.tb_next
        current = current.tb_next
    return trace


def _describe_disposition(disposition: Disposition) -> str:
    match disposition:
        case DeadLettered():
            return "dead letter"
        case Retry(delay=delay):
            return f"again in {delay.total_seconds():.1f} s"
        case _:
            return type(disposition).__name__.lower()
