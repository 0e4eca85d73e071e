"""Keeps a running consumer from reading on in a log that was truncated or replaced.

aiokafka notices a truncation only while the log is shorter than the consumer's position. The detector remembers the
last batch that was fetched from each partition. After any interruption (a new connection, an error or a pause) it
checks that the log still has this batch before the consumer gets more records. Uninterrupted fetching needs no extra
requests.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from aiokafka.errors import KafkaError, OffsetOutOfRangeError

from reliamq.spi import BrokerUnavailable
from reliamq_kafka.wire.admin import Admin
from reliamq_kafka.wire.anchors import Anchor, last_anchor
from reliamq_kafka.wire.concurrency import map_concurrently
from reliamq_kafka.wire.divergence import has_lost
from reliamq_kafka.wire.private.fetching import FetchedPartition
from reliamq_kafka.wire.shared_fetch import MAX_RESPONSE_SECONDS

__all__ = ["Check", "TruncationDetector"]

logger = logging.getLogger("reliamq.kafka")

BACKOFF_SECONDS = 0.1
MAX_GAP_SECONDS = 2.0
"""A longer pause between a response and the next fetch is an interruption: leadership may have moved away and back."""


@dataclass(frozen=True, slots=True)
class Check:
    """A finding that a log has its anchor.

    Attributes:
        connection: The consumer's connection to the leader, which was open before the anchor was read.
        began_at: The monotonic time of the first request.
    """

    connection: object
    began_at: float


@dataclass(slots=True)
class _Partition:
    anchor: Anchor | None
    verified_connection: object = None
    responded_at: float = 0.0
    has_diverged: bool = False
    has_warned: bool = False


class TruncationDetector:
    """Checks the fetch responses for one topic. Assign `screen` to `Consumer.screen`."""

    def __init__(self, admin: Admin, topic: str) -> None:
        self._admin = admin
        self._topic = topic
        self._partitions: dict[int, _Partition] = {}

    def follow(self, number: int, anchor: Anchor | None, check: Check | None = None) -> None:
        """Start checking a partition. `anchor` must cover all records below the consumer's position.

        With `check`, the first response needs no check of its own, unless an interruption precedes it.
        """
        self._partitions[number] = _Partition(anchor, check.connection, check.began_at) if check else _Partition(anchor)

    def forget_others(self, assigned: Collection[int]) -> None:
        """Forget the anchors of all partitions but these."""
        for number in self._partitions.keys() - assigned:
            self.follow(number, None)

    def anchor(self, number: int) -> Anchor | None:
        """Return the anchor that covers everything that the consumer has read from a partition."""
        partition = self._partitions.get(number)
        return None if partition is None else partition.anchor

    def diverged(self) -> set[int]:
        """Return the partitions that have lost their anchor. They yield no records until `follow` is called."""
        return {number for number, partition in self._partitions.items() if partition.has_diverged}

    def note_responses(self, numbers: Collection[int], until: float | None) -> None:
        """Record that empty responses, which were not screened, came `until` this time. None means with a gap."""
        for number in self._partitions.keys() & numbers:
            if until is None:
                self._partitions[number].verified_connection = None
            else:
                self._partitions[number].responded_at = until

    async def screen(
        self, broker: int, connection: object, fetched: Sequence[FetchedPartition], sent_at: float
    ) -> set[int]:
        """Return the partitions whose part of a fetch response the consumer must not see.

        Args:
            broker: The broker that answered.
            connection: The connection on which it answered.
            fetched: The response.
            sent_at: When the request was sent, on the monotonic clock.
        """
        is_late = time.monotonic() - sent_at > MAX_RESPONSE_SECONDS
        for reply in fetched:
            partition = self._partitions.get(reply.number)
            if partition is not None and (
                reply.error_code or is_late or sent_at - partition.responded_at > MAX_GAP_SECONDS
            ):
                partition.verified_connection = None

        # An out-of-range error moves the consumer to the start of the log. Other errors do not move it.
        moving = [reply for reply in fetched if reply.error_code in (0, OffsetOutOfRangeError.errno)]
        unverified = [reply.number for reply in moving if not self._is_trusted(reply.number, connection)]
        if unverified:
            await map_concurrently(lambda number: self._verify(number, broker, connection), unverified)
        if not all(self._is_trusted(number, connection) for number in unverified):
            await asyncio.sleep(BACKOFF_SECONDS)

        # Nothing is awaited from here on, because follow() may be called at any suspension point.
        withheld = {reply.number for reply in moving if not self._is_trusted(reply.number, connection)}
        for reply in moving:
            if reply.number not in withheld:
                self._advance(reply)

        return withheld

    def _is_trusted(self, number: int, connection: object) -> bool:
        partition = self._partitions.get(number)
        return partition is None or partition.verified_connection is connection

    async def _verify(self, number: int, broker: int, connection: object) -> None:
        partition = self._partitions[number]
        if partition.anchor is not None and not partition.has_diverged:
            try:
                (log,) = await self._admin.logs_on(broker, self._topic, [number])
                partition.has_diverged = await has_lost(self._admin, log, partition.anchor)
            except (KafkaError, OSError, BrokerUnavailable) as error:
                if not partition.has_warned:
                    text = "cannot check partition %d of topic '%s' for truncation; retrying: %r"
                    logger.warning(text, number, self._topic, error)
                partition.has_warned = True
                return

        partition.has_warned = False
        if not partition.has_diverged:
            partition.verified_connection = connection

    def _advance(self, fetched: FetchedPartition) -> None:
        partition = self._partitions.get(fetched.number)
        if partition is None:
            return

        partition.responded_at = time.monotonic()
        anchor = last_anchor(fetched.data)
        if anchor is not None and (partition.anchor is None or anchor.offset > partition.anchor.offset):
            partition.anchor = anchor
