"""The subscription of one consumer of a group to one topic.

The base class holds the logic that all backends with partitions have in common. This module adds RabbitMQ's
acknowledgements, and moves retries with long delays to the delay queues.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Collection, Hashable, Mapping
from contextlib import asynccontextmanager
from datetime import timedelta

from reliamq.parts.attempts import Attempts
from reliamq.parts.shares import PostponingSubscription, present
from reliamq.parts.window import Entry
from reliamq.runtime.sharing import Shared
from reliamq.runtime.tasks import gather_results
from reliamq.spi import NO_FOREIGN, Foreign, Message, return_topic
from reliamq_rabbitmq.catalog.declarations import Declarations
from reliamq_rabbitmq.catalog.names import partition_queue, source_queue
from reliamq_rabbitmq.consuming.ledger import LedgerWriteError
from reliamq_rabbitmq.consuming.membership import Membership
from reliamq_rabbitmq.consuming.partition import Partition
from reliamq_rabbitmq.consuming.window import QueueEntry
from reliamq_rabbitmq.consuming.worker import Worker, open_worker
from reliamq_rabbitmq.delays import DelayedRetry
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.connection import CLIENT_ERRORS, describe_error

__all__ = ["RabbitmqSubscription", "open_subscription"]

logger = logging.getLogger("reliamq.rabbitmq")


class RabbitmqSubscription(PostponingSubscription[Partition, QueueEntry]):
    """Receives and settles a topic's messages for one consumer of a group; see `reliamq.spi.Subscription`."""

    _allows_long_waits = True  # see `reliamq.runtime.long_waits`

    def __init__(self, membership: Membership, topic: str, group: str, lease: timedelta) -> None:
        super().__init__(membership, membership.partitions, group, lease, logger)
        self._membership = membership
        self._topic = topic

    @property
    def joined(self) -> bool:
        """Whether this consumer is in its group and the broker serves it; see `reliamq.spi.TellsJoined`."""
        return self._membership.joined and self._membership.probe.is_passing

    def message(self, partition: Partition, entry: Entry[QueueEntry]) -> tuple[Message, str]:
        """Return the message of an entry, and the name of the queue that has it."""
        return self._load(partition, entry.content), source_queue(
            self._topic, self._group, partition.number, self._membership.external
        )

    def _load(self, partition: Partition, content: QueueEntry) -> Message:
        try:
            return partition.message_of(content)
        except OSError as error:
            # The batch that is being received is dropped, so later messages of its keys must not be delivered
            for owned in self._membership.partitions.values():
                owned.retire()
            raise self._membership.unavailable("reading a prefetched message from a temporary file", error) from error

    def _return_queue(self, partition: Partition) -> str:
        """Return the name of the queue to which a partition's delayed retries return."""
        if self._membership.external is None:
            return partition_queue(self._topic, self._group, partition.number)
        return partition_queue(return_topic(self._topic), self._group, 0)  # non-blocking retries have no order to keep

    async def postpone(
        self, leaving: Mapping[Hashable, tuple[Partition, QueueEntry, Attempts, timedelta]]
    ) -> Collection[object]:
        """Move non-blocking retries of over 30 seconds to the delay queues, where they do not use up the prefetch (C6).

        Returns:
            The receipts of the messages that were moved.
        """
        delay_queues = self._membership.delay_queues
        retries = {
            receipt: DelayedRetry(
                self._load(partition, content), self._group, self._return_queue(partition), attempts, delay
            )
            for receipt, (partition, content, attempts, delay) in leaving.items()
            if content.message.type  # an external message without a type cannot be republished
        }
        if delay_queues is None or not retries:
            return ()

        try:
            confirmed = await delay_queues.postpone(list(retries.values()))
        except CLIENT_ERRORS as error:
            logger.warning(
                "group '%s': cannot use the delay queues; retries wait in their own queues: %s",
                self._group,
                describe_error(error),
            )
            return ()
        return {receipt for receipt, is_confirmed in zip(retries, confirmed, strict=True) if is_confirmed}

    async def write(self, partitions: Collection[Partition]) -> Collection[Partition]:
        """Acknowledge finished messages, store changed attempt counts, and return the partitions that were lost."""
        results = await gather_results([partition.write() for partition in partitions])

        lost: list[Partition] = []
        write_errors: list[LedgerWriteError] = []
        for partition, result in zip(partitions, results, strict=True):
            if isinstance(result, LedgerWriteError):
                write_errors.append(result)  # the consumer keeps the partition
            elif isinstance(result, CLIENT_ERRORS):
                self._membership.outage_log.warning(
                    "group '%s': lost %s: %s", self._group, partition, describe_error(result)
                )
                partition.lose()
                lost.append(partition)
            elif isinstance(result, BaseException):
                raise result

        if write_errors:
            raise self._membership.unavailable(f"writing attempts of group '{self._group}'", write_errors[0])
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
    workers: Shared[[], Worker] | None = None,
) -> AsyncIterator[RabbitmqSubscription]:
    """Open a subscription for the `with` block. Unsettled deliveries are requeued when it ends."""
    async with open_worker(settings) if workers is None else workers.use() as worker:
        membership = Membership(settings, topic, group, foreign.get(topic), worker, declarations)
        subscription = RabbitmqSubscription(membership, topic, group, lease)
        with worker.running(membership):
            async with present(membership, subscription.watch(), name=f"{group}@{topic}"):
                yield subscription
