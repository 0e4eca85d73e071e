"""Logs a line for each failed attempt.  Repeated failures get a count, and a traceback only once a minute."""

from __future__ import annotations

import logging
import time
from collections import Counter
from types import TracebackType

from reliamq.consuming.retry import DeadLettered, Disposition, describe
from reliamq.handlers import DeadLetter, RetryAfter
from reliamq.spi import Delivery, EffectBusy, Retry, Undecodable

__all__ = ["FailureLog"]

logger = logging.getLogger("reliamq.consuming")
QUIET_SECONDS = 60.0
"""A traceback is shown again after this many seconds, so that a reader finds it nearby in any part of the log."""
CALLERS = ("reliamq.consuming.pipeline", "reliamq.consuming.invoker")


class FailureLog:
    """Logs the failures of one group.  A kind of failure is one error class raised at one line of a handler."""

    def __init__(self) -> None:
        self._counts, self._quiet_until = Counter[object](), dict[object, float]()

    def write(self, delivery: Delivery, error: Exception, conclusion: Disposition) -> None:
        """Log the error that ended an attempt, and what happens to the message next."""
        message, trace, count, shown = delivery.message, _from_handler(error), "", None
        if trace is not None:
            kind = type(error), trace.tb_frame.f_code, trace.tb_lineno
            self._counts[kind] += 1
            count = f"; failure {self._counts[kind]} of this kind" if self._counts[kind] > 1 else ""
            shown = (type(error), error, trace) if self._is_due(kind) else None
        logger.warning(
            "message %s (%s), topic %s, group %s, attempt %d: %s; next: %s%s",
            *(message.id, message.type, message.topic, delivery.group, delivery.attempt),
            *(describe(error), _in_words(conclusion), count),
            exc_info=shown,
        )

    def _is_due(self, kind: object) -> bool:
        """Return whether the traceback of this kind of failure is shown now."""
        now = time.monotonic()
        if now < self._quiet_until.get(kind, 0) and not logger.isEnabledFor(logging.DEBUG):
            return False
        self._quiet_until[kind] = now + QUIET_SECONDS
        return True


def _from_handler(error: Exception) -> TracebackType | None:
    """Return the traceback from the handler on, or None if the error does not point to a fault in the user's code."""
    if isinstance(error, DeadLetter | RetryAfter | EffectBusy | Undecodable):
        return None
    trace = last = error.__traceback__
    while last is not None:
        if last.tb_frame.f_globals.get("__name__") in CALLERS:
            trace = last.tb_next
        last = last.tb_next
    return trace


def _in_words(conclusion: Disposition) -> str:
    match conclusion:
        case DeadLettered():
            return "dead letter"
        case Retry(delay=delay):
            return f"again in {delay.total_seconds():.1f} s"
        case _:
            return type(conclusion).__name__.lower()
