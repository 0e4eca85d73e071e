"""Checks that the broker still serves a consumer group, for the worker's readiness.

Heartbeats end a silent connection only after half a minute, and a node that has lost its quorum keeps sending them.
A confirmed write to one of the group's quorum queues detects both.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Collection

from reliamq_rabbitmq.consuming.context import ConsumerContext
from reliamq_rabbitmq.wire.channel import PublishResult
from reliamq_rabbitmq.wire.journal import expired_marker

__all__ = ["Probe"]

logger = logging.getLogger("reliamq.rabbitmq")
INTERVAL_SECONDS = 5.0
TIMEOUT_SECONDS = 5.0


class Probe:
    """Writes an empty record to a ledger at intervals.

    Attributes:
        is_passing: False from a write that was not confirmed in time until one that was.
    """

    def __init__(self, label: str) -> None:
        self._label = label
        self.is_passing = True
        self._failing_since: float | None = None

    @property
    def failing_seconds(self) -> float:
        """How long no write has been confirmed on the current connection; 0 if the latest write was."""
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
            if self.is_passing and not partitions and context.pair.queues.is_watching:
                continue  # the owners probe this group's queues, and other groups probe these connections

            started_at = time.monotonic()
            is_passing = await self._is_served(context, min(partitions, default=0))
            if is_passing:
                self._failing_since = None
                context.pair.served_at = started_at
            elif self._failing_since is None:
                self._failing_since = started_at

            if self.is_passing and not is_passing:
                logger.warning("%s: the broker does not confirm writes to the group's queues; not ready", self._label)
            self.is_passing = is_passing

    async def _is_served(self, context: ConsumerContext, partition: int) -> bool:
        # During a memory or disk alarm the broker confirms nothing, but workers keep consuming
        if await context.writer.is_blocked():
            return True

        record = expired_marker(context.ledger(partition))
        (result,) = await context.writer.publish([record], deadline=time.monotonic() + TIMEOUT_SECONDS)
        return result is PublishResult.CONFIRMED or await context.writer.is_blocked()
