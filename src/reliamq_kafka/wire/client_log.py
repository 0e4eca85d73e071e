"""Limits how often aiokafka repeats a warning or an error.

While a cluster is down, each of the client's connections logs every attempt, ten times a second.
"""

from __future__ import annotations

import logging
import threading
import time
from dataclasses import dataclass

__all__ = ["limit_client_log"]

REPEAT_SECONDS = 60.0
REMEMBERED_TEMPLATES = 200
LOGGERS = (
    "aiokafka",
    "aiokafka.cluster",
    "aiokafka.conn",
    "aiokafka.consumer.fetcher",
    "aiokafka.consumer.group_coordinator",
    "aiokafka.producer.sender",
)
"""A logger's filters do not apply to its children, so each is named."""
ASSIGNOR_LOGGER = "aiokafka.coordinator.assignors.sticky.sticky_assignor"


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


def _is_not_about_former_owner(record: logging.LogRecord) -> bool:
    """Drop a false alarm: a consumer that rejoins after a timeout names its former partitions, but has lost them."""
    is_false_alarm = "is assigned to multiple consumers" in str(record.msg)
    return not is_false_alarm or logging.getLogger(record.name).isEnabledFor(logging.DEBUG)


_FILTER = _RepeatFilter()


def limit_client_log() -> None:
    """Install the limit on aiokafka's loggers. Calling this again has no effect."""
    for name in LOGGERS:
        logging.getLogger(name).addFilter(_FILTER)
    logging.getLogger(ASSIGNOR_LOGGER).addFilter(_is_not_about_former_owner)
