"""Keeps an operation that is retried throughout an outage from flooding the log."""

import logging
from collections.abc import Hashable

from reliamq.runtime.log_throttle import LogThrottle

__all__ = ["OutageLog"]

INTERVAL_SECONDS = 30.0


class OutageLog:
    """Logs the failures of one operation: at most one warning every 30 seconds, and the rest at debug level."""

    def __init__(self, logger: logging.Logger | logging.LoggerAdapter[logging.Logger]) -> None:
        self._logger = logger
        self._throttle = LogThrottle(INTERVAL_SECONDS)

    def warning(self, message: str, *arguments: object, key: Hashable = None) -> None:
        """Log a failure. Failures with different keys, such as their causes, do not suppress each other."""
        level = logging.WARNING if self._throttle.admit(key) else logging.DEBUG
        self._logger.log(level, message, *arguments, stacklevel=2)
