"""Checks that the broker still serves a consumer group, for the worker's readiness.

Heartbeats end a silent connection only after half a minute, and a node that has lost its quorum keeps sending them.
A confirmed write to one of the group's quorum queues detects both.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Collection
from math import inf

from reliamq.runtime.tasks import end_tasks
from reliamq_rabbitmq.consuming.connections import ConnectionPair
from reliamq_rabbitmq.consuming.context import ConsumerContext
from reliamq_rabbitmq.wire.channel import PublishResult
from reliamq_rabbitmq.wire.journal import expired_marker

__all__ = ["Probe"]

logger = logging.getLogger("reliamq.rabbitmq")
INTERVAL_SECONDS = 5.0
"""How often a pair of connections is probed."""
GROUP_INTERVALS = 3
"""While the probes on its connections are confirmed, each group writes its own only once in this many intervals."""
TIMEOUT_SECONDS = 5.0
MAX_WAIT_SECONDS = 60.0
"""A late confirmation shows that the broker is only slow, so a write is not repeated before this."""


class Probe:
    """Writes an empty record to a ledger at intervals.

    Attributes:
        is_passing: False from when a write is overdue or refused until one is confirmed in time.
    """

    def __init__(self, label: str) -> None:
        self._label = label
        self.is_passing = True
        self._failing_since: float | None = None
        self._probed_at = -inf

    @property
    def failing_seconds(self) -> float:
        """How long no write has been confirmed on the current connection; 0 if the latest was, even late."""
        return 0.0 if self._failing_since is None else time.monotonic() - self._failing_since

    async def run(self, context: ConsumerContext, partitions: Collection[int]) -> None:
        """Probe until cancelled.

        Args:
            context: The group and its connections.
            partitions: A live view of the numbers of this member's partitions.
        """
        self._failing_since = None
        while True:
            # The probes on one pair of connections wake together, which costs much less than one at a time
            interval = INTERVAL_SECONDS if self.is_passing else INTERVAL_SECONDS / 5
            await asyncio.sleep(interval - (time.monotonic() - context.pair.opened_at) % interval)
            if self._may_skip(context.pair, partitions):
                continue

            self._probed_at = time.monotonic()
            context.pair.probed_at = self._probed_at

            # During a memory or disk alarm the broker confirms nothing, but workers keep consuming
            if await context.writer.is_blocked():
                self._pass()
            else:
                await self._write_marker(context, min(partitions, default=0))

    def _may_skip(self, pair: ConnectionPair, partitions: Collection[int]) -> bool:
        """Return whether another group's probe is enough for this interval."""
        if not self.is_passing:
            return False
        if not partitions and pair.queues.is_watching:
            return True  # the owners probe this group's queues, and other groups probe these connections

        def intervals_since(moment: float) -> float:
            return round((time.monotonic() - moment) / INTERVAL_SECONDS, 0)

        is_probed = intervals_since(pair.probed_at) == 0
        was_confirmed = intervals_since(pair.served_at) <= 1
        return is_probed and was_confirmed and intervals_since(self._probed_at) < GROUP_INTERVALS

    async def _write_marker(self, context: ConsumerContext, partition: int) -> None:
        started_at = time.monotonic()
        record = expired_marker(context.ledger(partition))
        writing = asyncio.create_task(context.writer.publish([record], deadline=started_at + MAX_WAIT_SECONDS))
        try:
            in_time, _ = await asyncio.wait({writing}, timeout=TIMEOUT_SECONDS)
            while not writing.done():
                if not await self._fail_unless_blocked(context, started_at):
                    return
                await asyncio.wait({writing}, timeout=TIMEOUT_SECONDS)
        finally:
            await end_tasks({writing})

        if writing.result()[0] is not PublishResult.CONFIRMED:
            await self._fail_unless_blocked(context, started_at)
            return

        self._failing_since = None
        self.is_passing = bool(in_time)
        context.pair.served_at = max(context.pair.served_at, started_at)
        context.pair.answered_at = time.monotonic()

    def _pass(self) -> None:
        self.is_passing = True
        self._failing_since = None

    async def _fail_unless_blocked(self, context: ConsumerContext, since: float) -> bool:
        """Record that a write is overdue or refused. Return False if an alarm explains it."""
        if await context.writer.is_blocked():
            self._pass()
            return False

        if self.is_passing:
            logger.warning("%s: the broker does not confirm writes to the group's queues; not ready", self._label)
        self.is_passing = False
        self._failing_since = self._failing_since or since
        return True
