"""Keeps an operation that is retried throughout an outage from flooding the log."""

import logging
import time
from math import inf

__all__ = ["OutageLog"]

INTERVAL_SECONDS = 30.0


class OutageLog:
    """Logs the failures of one operation: at most one warning every 30 seconds, and the rest at debug level."""

    def __init__(self, logger: logging.Logger | logging.LoggerAdapter[logging.Logger]) -> None:
        self._logger = logger
        self._warned_at = -inf

    def warning(self, message: str, *arguments: object) -> None:
        now = time.monotonic()
        level = logging.DEBUG
        if now - self._warned_at >= INTERVAL_SECONDS:
            self._warned_at = now
            level = logging.WARNING

        self._logger.log(level, message, *arguments, stacklevel=2)
