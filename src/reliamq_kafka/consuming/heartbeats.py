"""Sends fewer heartbeats while the groups are stable, and to a slow broker. Otherwise they would be most of the load.

A heartbeat keeps a session, and also tells of a rebalance, which needs far more of them. But a worker that starts or
stops rebalances all its groups. So a worker's consumers take turns, and the first that rebalances alerts the others.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections.abc import Callable
from math import inf

from reliamq.parts.pause import wait_for_event
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.runtime.ticks import tick_clock
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.group_consumers import HEARTBEATS_PER_SESSION as MAX_HEARTBEATS_PER_SESSION

__all__ = ["HeartbeatPacer", "HeartbeatTurns"]

logger = logging.getLogger("reliamq.kafka")
MAX_TURNS = 6
ALERT_SECONDS = 5.0
"""After a step of a rebalance, all consumers send every heartbeat for this long."""
SLOW_SECONDS = 0.25
SLOW_HEARTBEATS = 3
"""So many slow heartbeats in a row are more than a busy moment, in which a rebalance must still be noticed quickly."""
HEARTBEATS_PER_SESSION = 3
WARN_AFTER_HEARTBEATS = 8
SLOW_BROKER = "%s answers slowly, or this process is overloaded: a heartbeat took %.1f s, so fewer are sent"

_warnings = LogThrottle()


class HeartbeatTurns:
    """Divides the heartbeats among the consumers of one worker, of which `count` returns the number."""

    def __init__(self, settings: KafkaSettings, count: Callable[[], int]) -> None:
        self._interval = settings.session_timeout_seconds / MAX_HEARTBEATS_PER_SESSION
        self._count = count
        self._numbers = itertools.count()
        self._alerted_at = -inf
        self._alarm = asyncio.Event()

    def new_number(self) -> int:
        """Return a consumer's argument for `wait`."""
        return next(self._numbers)

    def alert(self) -> None:
        """Record that a group is rebalancing, so the others probably are too."""
        self._alerted_at = time.monotonic()
        self._alarm.set()
        self._alarm.clear()

    async def wait(self, number: int) -> None:
        """Return at a consumer's next turn, or after an alert."""
        turns = min(self._count(), MAX_TURNS)
        if turns > 1 and time.monotonic() > self._alerted_at + ALERT_SECONDS:
            period = turns * self._interval
            await wait_for_event(self._alarm, period - (tick_clock() - number * self._interval) % period)


class HeartbeatPacer:
    """Observes the heartbeats of one consumer, and passes the time at which each was sent to `record`."""

    def __init__(self, settings: KafkaSettings, turns: HeartbeatTurns, record: Callable[[float], None]) -> None:
        self._settings = settings
        self._turns = turns
        self._number = turns.new_number()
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
        else:
            await self._turns.wait(self._number)
