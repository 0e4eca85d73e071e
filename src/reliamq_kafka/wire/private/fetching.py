"""Observes and adjusts how a started consumer fetches records."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from aiokafka import AIOKafkaConsumer, TopicPartition
from aiokafka.consumer import fetcher

from reliamq_kafka.wire.private.batches import BoundedBatches

__all__ = [
    "FetchBuffer",
    "FetchedPartition",
    "check_fetching",
    "fetch_after_polls",
    "known_positions",
    "observe_offset_resets",
    "wake_after_requests",
]

PREFETCH_BACKOFF_SECONDS = 1.0


class FetchedPartition(NamedTuple):
    """One partition's part of a fetch response. `data` has the undecoded record batches."""

    number: int
    error_code: int
    data: bytes


class FetchBuffer(dict[TopicPartition, object]):
    """Replaces the fetcher's buffer of unread results, to decode each result with `BoundedBatches`.

    Attributes:
        responses: The undecoded batches of the response that the fetcher is about to process. Its own decoder does not
            expose them.
        max_decompressed_bytes: How far each partition's part of that response may expand.
    """

    def __init__(self) -> None:
        super().__init__()
        self.responses: dict[tuple[str, int], bytes] = {}
        self.max_decompressed_bytes = math.inf
        self.__sizes: dict[TopicPartition, int] = {}

    @property
    def size(self) -> int:
        """The undecoded bytes of the results that have not been read to their end."""
        return sum(self.__sizes[part] for part in self)

    def __setitem__(self, part: TopicPartition, result: object) -> None:
        data = self.responses.pop(part, None) or b""
        self.__sizes[part] = len(data)
        if isinstance(result, fetcher.FetchResult):  # otherwise it is an error
            records = result._partition_records  # lazy, so nothing is decoded yet
            records._records = BoundedBatches(data, self.max_decompressed_bytes)
        super().__setitem__(part, result)


def observe_offset_resets(consumer: AIOKafkaConsumer, on_reset: Callable[[int, int], None]) -> None:
    """Call `on_reset` with the partition and the new offset when a started consumer resets to the log start offset."""
    # A consumer does so when its position is out of range. A gap in the offsets does not reveal a reset, because
    # transactions and compaction also leave gaps.
    update_positions = consumer._fetcher._update_fetch_positions

    async def update_and_report(assignment: Any, broker: int, parts: list[TopicPartition]) -> bool:
        resetting = [part for part in parts if assignment.state_value(part).awaiting_reset]
        needs_wakeup = bool(await update_positions(assignment, broker, parts))
        for part in resetting:
            if (state := assignment.state_value(part)).has_valid_position:
                on_reset(part.partition, state.position)
        return needs_wakeup

    consumer._fetcher._update_fetch_positions = update_and_report


def wake_after_requests(consumer: AIOKafkaConsumer) -> None:
    """Wake the fetch task of a started consumer whenever a broker becomes free for its next request."""
    # If a request ends while a poll or a seek wakes that task, aiokafka still counts the broker as busy. It then sends
    # the next fetch only when its timer expires.
    fetching = consumer._fetcher

    class BusyBrokers(set[int]):
        def discard(self, broker: object) -> None:
            super().discard(broker)
            fetching._notify(fetching._wait_consume_future)

    fetching._in_flight = BusyBrokers(fetching._in_flight)


def fetch_after_polls(consumer: AIOKafkaConsumer) -> None:
    """Make the next fetch of a started consumer wait until the last response is polled, even in a busy process."""
    # After 0.1 s, aiokafka would leave out the partitions with unpolled records. They are the active ones, and would
    # have to wait until the broker ends that fetch.
    consumer._fetcher._prefetch_backoff = PREFETCH_BACKOFF_SECONDS


def check_fetching(consumer: AIOKafkaConsumer) -> None:
    """Raise the unexpected exception that ended the consumer's fetch task, if there is one."""
    # aiokafka does not report it: the consumer would stay in its group and never receive another record.
    fetching = consumer._fetcher.error_future
    if fetching.done() and not fetching.cancelled():
        fetching.result()


def known_positions(consumer: AIOKafkaConsumer, parts: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
    """Return the consumer's position in each of these partitions where it already has one."""
    subscription = consumer._subscription.subscription
    if subscription is None or subscription.assignment is None:
        return {}
    known = subscription.assignment.all_consumed_offsets()
    return {part: known[part].offset for part in parts if part in known}
