"""Receives messages from RabbitMQ as one member of one group on one topic.

The base class does what is the same on every backend with shares.  This module adds how RabbitMQ is told that a
delivery has ended, and moves messages that wait long for their retry to other queues.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Collection, Hashable, Mapping
from contextlib import asynccontextmanager
from datetime import timedelta

from reliamq.parts.attempts import Attempts
from reliamq.parts.shares import PostponingSubscription, present
from reliamq.parts.window import Entry
from reliamq.spi import NO_FOREIGN, Foreign, Message, return_topic
from reliamq_rabbitmq.catalog.names import share_queue, source_queue
from reliamq_rabbitmq.consuming.ledger import NotWritten
from reliamq_rabbitmq.consuming.membership import Membership
from reliamq_rabbitmq.consuming.share import Share
from reliamq_rabbitmq.consuming.window import Held
from reliamq_rabbitmq.delays import Postponement
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.connection import FAILURES

__all__ = ["RabbitmqSubscription", "open_subscription"]

logger = logging.getLogger("reliamq.rabbitmq")


class RabbitmqSubscription(PostponingSubscription[Share, Held]):
    """Receives and settles the messages of a topic for one member of a group; see :class:`reliamq.spi.Subscription`."""

    def __init__(self, membership: Membership, topic: str, group: str, lease: timedelta) -> None:
        super().__init__(membership, membership.shares, group, lease, logger)
        self._membership, self._topic = membership, topic

    def message(self, share: Share, entry: Entry[Held]) -> tuple[Message, str]:
        """Return the message of an entry, and the name of the queue that has it."""
        return entry.content.message, source_queue(self._topic, self._group, share.number, self._membership.foreign)

    def _way_back(self, share: Share) -> str:
        """Return the name of the queue to which a message of a share comes back after a long wait."""
        if self._membership.foreign is None:
            return share_queue(self._topic, self._group, share.number)
        return share_queue(return_topic(self._topic), self._group, 0)  # it gave way, so any share will do

    async def postpone(self, leaving: Mapping[Hashable, tuple[Share, Held, Attempts, timedelta]]) -> Collection[object]:
        """Move messages that give way for over 30 seconds to other queues.  Return the receipts of those moved (C6)."""
        # There they do not count among the messages that this worker has
        ladder, group = self._membership.ladder, self._group
        ours = {
            receipt: Postponement(held.message, group, self._way_back(share), attempts, delay)
            for receipt, (share, held, attempts, delay) in leaving.items()
            if held.message.type  # a message of another program cannot be written again
        }
        if ladder is None or not ours:
            return ()
        try:
            gone = await ladder.postpone(list(ours.values()))
        except FAILURES as error:
            logger.warning("group '%s': long retries wait in their queues: %s", group, error)
            return ()
        return {receipt for receipt, is_certain in zip(ours, gone, strict=True) if is_certain}

    async def write(self, shares: Collection[Share]) -> Collection[Share]:
        """Acknowledge finished messages, store the attempts at others, and return the shares that were lost."""
        results = await asyncio.gather(*[share.write() for share in shares], return_exceptions=True)
        lost, refused = list[Share](), list[NotWritten]()
        for share, result in zip(shares, results, strict=True):
            if isinstance(result, NotWritten):
                refused.append(result)  # the member keeps the share all the same
            elif isinstance(result, FAILURES):
                logger.warning("group '%s': %s is lost: %s", self._group, share, result)
                share.lose()
                lost.append(share)
            elif isinstance(result, BaseException):
                raise result
        if refused:
            raise self._membership.unavailable(f"writing attempts of group '{self._group}'", refused[0])
        return lost


@asynccontextmanager
async def open_subscription(
    settings: RabbitmqSettings, topic: str, group: str, lease: timedelta, *, foreign: Mapping[str, Foreign] = NO_FOREIGN
) -> AsyncIterator[RabbitmqSubscription]:
    """Open a subscription for the ``with`` block, whose end releases the deliveries that are not settled."""
    membership = Membership(settings, topic, group, foreign.get(topic))
    subscription = RabbitmqSubscription(membership, topic, group, lease)
    async with present(membership, subscription.watch(), name=f"{group}@{topic}"):
        yield subscription
