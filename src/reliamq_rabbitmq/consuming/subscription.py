"""Receives messages from RabbitMQ as one member of one group on one topic.

The base class does what is the same on every backend with shares.  This module adds how RabbitMQ is told that a
delivery has ended, and moves messages that wait long for their retry to other queues.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Collection, Hashable, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta

from reliamq.parts.attempts import Attempts
from reliamq.parts.shares import PostponingSubscription, present
from reliamq.parts.window import Entry
from reliamq.spi import NO_FOREIGN, Delivery, Foreign, Message, return_topic
from reliamq_rabbitmq.catalog.declarations import Declarations
from reliamq_rabbitmq.catalog.names import share_queue, source_queue
from reliamq_rabbitmq.consuming.ledger import NotWritten
from reliamq_rabbitmq.consuming.membership import Membership
from reliamq_rabbitmq.consuming.share import Share
from reliamq_rabbitmq.consuming.window import Held
from reliamq_rabbitmq.delays import Postponement
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.connection import FAILURES, describe

__all__ = ["RabbitmqSubscription", "open_subscription"]

logger = logging.getLogger("reliamq.rabbitmq")
MIB = 1024 * 1024
MEMORY_CHECK_SECONDS = 5.0
MEMORY_TOLERANCE = 2


class RabbitmqSubscription(PostponingSubscription[Share, Held]):
    """Receives and settles the messages of a topic for one member of a group; see `reliamq.spi.Subscription`."""

    def __init__(self, membership: Membership, topic: str, group: str, lease: timedelta) -> None:
        super().__init__(membership, membership.shares, group, lease, logger)
        self._membership, self._topic = membership, topic
        self._prefetch_bytes = 0

    @property
    def joined(self) -> bool:
        """True while this member is in its group and the broker serves it; see `reliamq.spi.TellsJoined`."""
        return self._membership.joined and self._membership.probe.is_passing

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        """Return deliveries; see `reliamq.spi.Subscription.receive`."""
        # A worker that holds nothing asks for its whole `prefetch_bytes`
        self._prefetch_bytes = max(self._prefetch_bytes, max_bytes)
        return await super().receive(limit, max_bytes=max_bytes, wait=wait)

    async def warn_about_memory(self) -> None:
        """Wait until the prefetched messages exceed the worker's `prefetch_bytes` by far, and then warn once."""
        # Lowering the prefetch count automatically is not safe.  A quorum queue appends returned messages to those that
        # were returned earlier, so a consumer that takes only some of them and then ends changes their order.
        sizes: list[int] = []
        while sum(sizes) <= MEMORY_TOLERANCE * self._prefetch_bytes:
            await asyncio.sleep(MEMORY_CHECK_SECONDS)
            sizes = [entry.size for _, window in self._open() for entry in window.entries()]

        fitting = self._prefetch_bytes * len(sizes) // (sum(sizes) * len(self._shares))
        logger.warning(
            "%s: %d prefetched messages take %.0f MiB, more than worker.prefetch_bytes (%.0f MiB), because RabbitMQ "
            "limits deliveries only by number. To stay within it, set the broker setting 'prefetch' to %d for all "
            "workers of the group (see docs/rabbitmq.md, Memory)",
            self._membership.label,
            len(sizes),
            sum(sizes) / MIB,
            self._prefetch_bytes / MIB,
            max(1, fitting),
        )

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
            logger.warning("group '%s': long retries wait in their queues: %s", group, describe(error))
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
                self._membership.outage_log.warning("group '%s': lost %s: %s", self._group, share, describe(result))
                share.lose()
                lost.append(share)
            elif isinstance(result, BaseException):
                raise result
        if refused:
            raise self._membership.unavailable(f"writing attempts of group '{self._group}'", refused[0])
        return lost


@asynccontextmanager
async def open_subscription(
    settings: RabbitmqSettings,
    topic: str,
    group: str,
    lease: timedelta,
    *,
    foreign: Mapping[str, Foreign] = NO_FOREIGN,
    declarations: Declarations | None = None,
) -> AsyncIterator[RabbitmqSubscription]:
    """Open a subscription for the `with` block, whose end releases the deliveries that are not settled."""
    membership = Membership(settings, topic, group, foreign.get(topic), declarations)
    subscription = RabbitmqSubscription(membership, topic, group, lease)
    async with present(membership, subscription.watch(), subscription.warn_about_memory(), name=f"{group}@{topic}"):
        yield subscription
