"""Sends fewer heartbeats to a slow broker, for which those of many groups would be most of the load."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable

from reliamq.runtime.log_throttle import LogThrottle
from reliamq_kafka.settings import KafkaSettings

__all__ = ["HeartbeatPacer"]

logger = logging.getLogger("reliamq.kafka")
SLOW_SECONDS = 0.25
SLOW_HEARTBEATS = 3
"""So many slow heartbeats in a row are more than a busy moment, in which a rebalance must still be noticed quickly."""
HEARTBEATS_PER_SESSION = 3
WARN_AFTER_HEARTBEATS = 8
SLOW_BROKER = "%s answers slowly, or this process is overloaded: a heartbeat took %.1f s, so fewer are sent"

_warnings = LogThrottle()


class HeartbeatPacer:
    """Observes the heartbeats of one consumer, and passes the time at which each was sent to `record`."""

    def __init__(self, settings: KafkaSettings, record: Callable[[float], None]) -> None:
        self._settings = settings
        self._record = record
        self._slow_in_a_row = 0

    async def after_heartbeat(self, sent_at: float) -> None:
        """Return when the next heartbeat may be sent."""
        self._record(sent_at)
        seconds = time.monotonic() - sent_at
        self._slow_in_a_row = self._slow_in_a_row + 1 if seconds > SLOW_SECONDS else 0

        if self._slow_in_a_row >= WARN_AFTER_HEARTBEATS and _warnings.admit(self._settings.url):
            logger.warning(SLOW_BROKER, self._settings.url, seconds)
        if self._slow_in_a_row >= SLOW_HEARTBEATS:
            await asyncio.sleep(self._settings.session_timeout_seconds / HEARTBEATS_PER_SESSION - seconds)
