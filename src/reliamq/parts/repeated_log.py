"""Limits how often a broker's client library repeats a warning or an error."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable

from reliamq.runtime.log_throttle import LogThrottle

__all__ = ["limit_repeats"]


class _RepeatFilter(logging.Filter):
    """Passes each message template once a minute, and adds how many similar lines were suppressed."""

    def __init__(self) -> None:
        super().__init__()
        self._throttle = LogThrottle()
        self._lock = threading.Lock()

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno < logging.WARNING or logging.getLogger(record.name).isEnabledFor(logging.DEBUG):
            return True

        with self._lock:
            events = self._throttle.admit((record.name, str(record.msg)))

        if events > 1:
            record.msg = f"{record.msg} ({events - 1} similar lines were suppressed)"
        return events > 0


_FILTER = _RepeatFilter()


def limit_repeats(loggers: Iterable[str]) -> None:
    """Install the limit on these loggers, but not on their children. Calling this again has no effect."""
    for name in loggers:
        logging.getLogger(name).addFilter(_FILTER)
