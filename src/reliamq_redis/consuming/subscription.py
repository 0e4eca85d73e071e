"""The subscription of one member of a group to a topic on Redis.

Most of it is the same for every backend with shares, and is in `reliamq.parts.shares`.  This file adds how
settlements are written, and where a message waits for a retry that is not due soon.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from typing import TypeGuard, cast

from reliamq.parts.shares import LONG, ShareSubscription, present
from reliamq.parts.window import Entry, Window
from reliamq.spi import Ack, BrokerUnavailable, Message, Retry, Settlement
from reliamq_redis.consuming.lease import ShareLost
from reliamq_redis.consuming.membership import Membership
from reliamq_redis.consuming.share import StreamShare
from reliamq_redis.consuming.window import Held, StreamWindow
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.errors import FAILURES
from reliamq_redis.wire.pipe import open_pipes

__all__ = ["RIGHTS", "RedisSubscription", "open_subscription"]

logger = logging.getLogger("reliamq.redis")
RIGHTS = (
    *("EVAL return 0", "EVALSHA 0 0", "TIME", "EXISTS _", "DEL _", "HGET _ a", "HMGET _ a", "HSET _ a b c", "HDEL _ a"),
    *("HINCRBY _ a b", "ZADD _ a b", "ZRANGE _ 0 0", "ZRANGEBYSCORE _ 0 0", "ZREM _ a", "ZREMRANGEBYSCORE _ 0 0"),
    *("XREAD STREAMS _ 0", "XREADGROUP GROUP a b STREAMS _ >", "XACK _ a 0", "XADD _ NOMKSTREAM * a b"),
    *("XPENDING _ a", "XREVRANGE _ + -", "XTRIM _ MAXLEN 0"),
)


class RedisSubscription(ShareSubscription[StreamShare, Message]):
    """The `reliamq.spi.Subscription` by which a worker receives and settles messages from Redis."""

    def __init__(self, membership: Membership, group: str, lease: timedelta) -> None:
        super().__init__(membership, membership.shares, group, lease, logger)
        self._membership = membership

    def message(self, share: StreamShare, entry: Entry[Message]) -> tuple[Message, str]:
        """Return the message of an entry, and its position for people: the number of the stream and the entry's id."""
        return entry.content, f"{share.number}/{cast(Held, entry).id}"

    def apply(self, settlement: Settlement, window: Window[Message], entry: Entry[Message]) -> None:
        """See `reliamq.parts.shares.ShareSubscription.apply`."""
        if isinstance(settlement, Ack):
            window.finish(entry)
        elif _gives_way_for_long(settlement) and isinstance(entry, Held) and entry.ours:
            cast(StreamWindow, window).send_away(entry, settlement)
        else:
            super().apply(settlement, window, entry)

    async def write(self, shares: Collection[StreamShare]) -> Collection[StreamShare]:
        """Write what was settled in these shares to the server.  Return the shares that this member has lost."""
        results = await asyncio.gather(*[share.write() for share in shares], return_exceptions=True)
        lost, failures = list[StreamShare](), list[BaseException]()
        for share, result in zip(shares, results, strict=True):
            if isinstance(result, ShareLost):
                lost.append(share)
            elif isinstance(result, (*FAILURES, BrokerUnavailable)):
                failures.append(result)
            elif isinstance(result, BaseException):
                raise result
        if failures:
            raise self._membership.unavailable(f"settling for {self._membership.label}", failures[0])
        return lost


def _gives_way_for_long(settlement: Settlement) -> TypeGuard[Retry]:
    return isinstance(settlement, Retry) and not settlement.keep_order and settlement.delay > LONG


@asynccontextmanager
async def open_subscription(
    settings: RedisSettings, topic: str, group: str, lease: timedelta
) -> AsyncIterator[RedisSubscription]:
    """Open a subscription for the `with` block, whose end releases all unsettled deliveries.

    Raises ConfigurationError if waiting cannot help, for example because the user lacks a right (NotPermitted).
    lease: how long a delivery belongs to the worker if it does not extend it.
    """
    with suppress(BrokerUnavailable):  # the next `receive` raises it
        async with open_pipes(settings, RIGHTS):
            pass
    membership = Membership(settings, topic, group, lease.total_seconds())
    subscription = RedisSubscription(membership, group, lease)
    async with present(membership, subscription.watch(), name=f"{group}@{topic}"):
        yield subscription
