"""Limits how often a broker's client library repeats a warning or an error."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass

__all__ = ["limit_repeats"]

REPEAT_SECONDS = 60.0
REMEMBERED_TEMPLATES = 200


@dataclass(slots=True)
class _Repeats:
    logged_at: float
    suppressed: int = 0


class _RepeatFilter(logging.Filter):
    """Passes each message template once a minute, and adds how many similar lines were suppressed."""

    def __init__(self) -> None:
        super().__init__()
        self._repeats: dict[tuple[str, str], _Repeats] = {}
        self._lock = threading.Lock()

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno < logging.WARNING or logging.getLogger(record.name).isEnabledFor(logging.DEBUG):
            return True

        key = record.name, str(record.msg)
        now = time.monotonic()
        with self._lock:
            previous = self._repeats.get(key)
            if previous is not None and now - previous.logged_at < REPEAT_SECONDS:
                previous.suppressed += 1
                return False

            if len(self._repeats) >= REMEMBERED_TEMPLATES:
                self._repeats.clear()
            self._repeats[key] = _Repeats(now)

        if previous is not None and previous.suppressed:
            record.msg = f"{record.msg} ({previous.suppressed} similar lines were suppressed)"
        return True


_FILTER = _RepeatFilter()


def limit_repeats(loggers: Iterable[str]) -> None:
    """Install the limit on these loggers, but not on their children. Calling this again has no effect."""
    for name in loggers:
        logging.getLogger(name).addFilter(_FILTER)
