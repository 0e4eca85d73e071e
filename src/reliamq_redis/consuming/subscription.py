"""One consumer's subscription to a topic.

`reliamq.parts.shares` has the logic that all partitioned backends use. This module adds how settlements are stored,
and moves long non-blocking retries out of the stream.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from typing import TypeGuard, cast

from reliamq.parts.shares import LONG, ShareSubscription, present
from reliamq.parts.window import Entry, Window
from reliamq.runtime.tasks import gather_results
from reliamq.spi import Ack, BrokerUnavailable, Message, Retry, Settlement
from reliamq_redis.consuming.lease import PartitionLost
from reliamq_redis.consuming.membership import Membership
from reliamq_redis.consuming.partition import StreamPartition
from reliamq_redis.consuming.resources import SharedResources
from reliamq_redis.consuming.window import StreamEntry, StreamWindow
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.errors import CLIENT_ERRORS

__all__ = ["RedisSubscription", "open_subscription"]

logger = logging.getLogger("reliamq.redis")


class RedisSubscription(ShareSubscription[StreamPartition, Message]):
    """The `reliamq.spi.Subscription` of the Redis backend."""

    _allows_long_waits = True  # see `reliamq.runtime.long_waits`

    def __init__(self, membership: Membership, group: str, lease: timedelta) -> None:
        super().__init__(membership, membership.partitions, group, lease, logger)
        self._membership = membership

    def message(self, partition: StreamPartition, entry: Entry[Message]) -> tuple[Message, str]:
        """Return an entry's message, and its position for display: `<partition>/<entry id>`."""
        return entry.content, f"{partition.number}/{cast(StreamEntry, entry).id}"

    def apply(self, settlement: Settlement, window: Window[Message], entry: Entry[Message]) -> None:
        """See `reliamq.parts.shares.ShareSubscription.apply`."""
        if isinstance(settlement, Ack):
            window.finish(entry)
        elif _is_long_non_blocking_retry(settlement) and isinstance(entry, StreamEntry) and entry.rewritable:
            cast(StreamWindow, window).postpone(entry, settlement)
        else:
            super().apply(settlement, window, entry)

    async def write(self, partitions: Collection[StreamPartition]) -> Collection[StreamPartition]:
        """Store the settlements of these partitions, and return the partitions that this consumer has lost."""
        results = await gather_results([partition.write() for partition in partitions])

        lost: list[StreamPartition] = []
        failures: list[BaseException] = []
        for partition, result in zip(partitions, results, strict=True):
            if isinstance(result, PartitionLost):
                lost.append(partition)
            elif isinstance(result, (*CLIENT_ERRORS, BrokerUnavailable)):
                failures.append(result)
            elif isinstance(result, BaseException):
                raise result

        if failures:
            raise self._membership.unavailable(f"settling for {self._membership.label}", failures[0])
        return lost


def _is_long_non_blocking_retry(settlement: Settlement) -> TypeGuard[Retry]:
    return isinstance(settlement, Retry) and not settlement.keep_order and settlement.delay > LONG


@asynccontextmanager
async def open_subscription(
    settings: RedisSettings, topic: str, group: str, lease: timedelta, shared: SharedResources | None = None
) -> AsyncIterator[RedisSubscription]:
    """Open a subscription. All unsettled deliveries are released on exit.

    Subscriptions with the same `shared` use the same connections.

    Raises:
        ConfigurationError: Retrying cannot help, for example because a permission is missing (`NotPermitted`).
    """
    shared = shared or SharedResources(settings)
    with shared.names.registered(topic, group):  # before any wait, so that subscriptions that open together all count
        with suppress(BrokerUnavailable):  # the next `receive` raises it
            async with shared.write_pool.use():
                pass

        membership = Membership(settings, shared, topic, group, lease.total_seconds())
        subscription = RedisSubscription(membership, group, lease)
        async with present(membership, subscription.watch(), name=f"{group}@{topic}"):
            yield subscription
