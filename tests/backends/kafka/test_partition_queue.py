"""How a partition's queue handles rejected batches and batches in doubt (P2 P5).

The batches are real and the producer is a stub, because a cluster cannot be made to fail at these exact points.
"""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from itertools import chain, repeat
from typing import Any, cast

import pytest
from aiokafka.errors import (
    CorruptRecordException,
    KafkaError,
    MessageSizeTooLargeError,
    OutOfOrderSequenceNumber,
    RequestTimedOutError,
    TopicAuthorizationFailedError,
)
from aiokafka.producer.message_accumulator import BatchBuilder

from reliamq.parts.chains import Chains
from reliamq.spi import Confirmation, InDoubt, Message, Outcome, Rejection, RejectionReason
from reliamq_kafka.catalog.topics import TopicCache, TopicMetadata
from reliamq_kafka.publisher import KafkaPublisher
from reliamq_kafka.settings import read_settings
from reliamq_kafka.wire.partition_queue import (
    ATTEMPTS,
    PartitionQueue,
    PartitionQueues,
    PendingRecord,
    wait_for_outcomes,
)
from reliamq_kafka.wire.private.producer import Batch
from tests.backends.kafka.conftest import message
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


class Producer:
    """Raises the next of `results` for each batch, or stores the batch if that is None."""

    def __init__(self, *results: Exception | None, replacing: Exception | None = None) -> None:
        self.results = list(results)
        self.replacing = replacing
        self.generation = 0
        self.stored = 0

    async def deliver(self, batch: BatchBuilder, topic: str, partition: int) -> int:
        await asyncio.sleep(0)
        result = self.results.pop(0) if self.results else None
        if result is not None:
            raise result
        self.stored += batch.record_count()
        return 0

    async def replace(self, generation: int) -> None:
        if self.replacing is not None:
            raise self.replacing
        self.generation += 1


async def outcomes(producer: Producer, sizes: Sequence[int], limit: int = 1_000) -> list[Outcome | None]:
    return await outcomes_of(
        producer, *(PendingRecord(str(n), b"k", b"x" * size, []) for n, size in enumerate(sizes)), limit=limit
    )


async def outcomes_of(producer: Producer, *records: PendingRecord, limit: int = 1_000) -> list[Outcome | None]:
    queue = PartitionQueue(producer, "t", 0, limit)
    queue.add(records)
    await wait_for_outcomes(records, asyncio.get_running_loop().time() + TIMEOUT_SECONDS)
    return [record.outcome for record in records]


async def test_no_record_is_stored_after_a_batch_in_doubt() -> None:
    producer = Producer(RequestTimedOutError())

    first, *later = await outcomes(producer, [900, 900, 900])

    assert isinstance(first, InDoubt)
    assert [type(outcome) for outcome in later] == [Rejection, Rejection]
    assert not any(isinstance(outcome, Rejection) and outcome.reason.judges_message for outcome in later)
    assert (producer.stored, producer.generation) == (0, 1)


async def test_no_record_is_stored_after_a_part_of_a_split_batch_is_in_doubt() -> None:
    producer = Producer(MessageSizeTooLargeError(), RequestTimedOutError())

    found = await outcomes(producer, [10, 10, 10, 10])

    assert [type(outcome) for outcome in found] == [InDoubt, InDoubt, Rejection, Rejection]


def chained(*keys: str) -> list[PendingRecord]:
    """Return chained records, whose ids consist of the key and the position in its chain."""
    chains = Chains()
    records = []
    for key in keys:
        link = chains.join(message("t", "", key))
        record = PendingRecord(f"{key}{link.number if link else ''}", key.encode(), b"x" * 10, [])
        record.join_chain(link)
        records.append(record)
    return records


async def test_a_rejected_message_stops_only_its_own_key() -> None:
    """P5: the batch is bisected to find the rejected message, and later messages with its key are removed."""
    too_large = MessageSizeTooLargeError()
    records = chained("a", "b", "b", "a", "c", "b")
    # All; a0 b0 b1; a0 is stored; b0 b1 a1 c0 b2; b0 b1; b0; a1 c0 are stored
    producer = Producer(too_large, too_large, None, too_large, too_large, too_large)

    found = await outcomes_of(producer, *records)

    reasons = {outcome.message_id: outcome.reason for outcome in found if isinstance(outcome, Rejection)}
    assert reasons == {"b0": RejectionReason.TOO_LARGE, "b1": RejectionReason.BEHIND, "b2": RejectionReason.BEHIND}
    assert [type(outcome) for outcome in found] == [
        Confirmation,
        Rejection,
        Rejection,
        Confirmation,
        Confirmation,
        Rejection,
    ]
    assert producer.stored == 3


async def test_a_rejected_message_stops_its_key_in_later_batches() -> None:
    """P5"""
    records = chained("b", "a", "b", "a")

    found = await outcomes_of(Producer(MessageSizeTooLargeError()), *records, limit=10)

    assert [getattr(outcome, "reason", None) for outcome in found] == [
        RejectionReason.TOO_LARGE,
        None,
        RejectionReason.BEHIND,
        None,
    ]


async def test_every_record_gets_an_outcome_if_the_producer_cannot_be_replaced() -> None:
    found = await outcomes(Producer(MessageSizeTooLargeError(), replacing=RuntimeError("certificate")), [10, 10])

    assert [type(outcome) for outcome in found] == [InDoubt, InDoubt]


def record_with_headers(headers: Mapping[Any, Any]) -> PendingRecord:
    return PendingRecord("wrong", None, b"x", Message("t", b"x", "wrong", "T", "s", datetime.now(UTC), headers=headers))


@pytest.mark.parametrize(
    "wrong",
    [
        PendingRecord("wrong", b"k", b"x", [("name", "text")]),  # type: ignore[list-item]  # a header must be bytes
        record_with_headers({"name": b"bytes"}),  # and a message's must be text
        record_with_headers({"name": "\udfff"}),
        record_with_headers({1: "one"}),
    ],
)
async def test_an_unencodable_record_does_not_affect_the_rest_of_its_batch(wrong: PendingRecord) -> None:
    found = await outcomes_of(Producer(), PendingRecord("a", b"k", b"x", []), wrong, PendingRecord("b", b"k", b"x", []))

    assert [type(outcome) for outcome in found] == [Confirmation, Rejection, Confirmation]


class SlowBatch(Batch):
    """A batch whose process is descheduled while it is being filled."""

    def put(self, *record: Any) -> bool:
        if self.record_count() == 1:
            time.sleep(0.1)
        return super().put(*record)


@pytest.mark.parametrize("size", range(900, 930, 5))
async def test_a_rebuilt_batch_confirms_only_the_records_that_fit_into_it(
    size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    producer = Producer(OutOfOrderSequenceNumber())
    kinds = chain([Batch, SlowBatch], repeat(Batch))
    monkeypatch.setattr("reliamq_kafka.wire.partition_queue.Batch", lambda *options: next(kinds)(*options))

    found = await outcomes(producer, [size] * 100, limit=64 * 1024)

    assert [type(outcome) for outcome in found] == [Confirmation] * 100
    assert producer.stored == 100


async def test_a_batch_is_not_split_after_an_error_that_affects_the_whole_topic() -> None:
    producer = Producer(*[TopicAuthorizationFailedError()] * 20)

    found = await outcomes(producer, [10] * 8)

    assert {outcome.reason for outcome in found if isinstance(outcome, Rejection)} == {RejectionReason.REFUSED}
    assert (len(found), producer.generation) == (8, 1)


async def test_exhausted_retries_reject_the_batch_and_all_later_records() -> None:

    found = await outcomes(Producer(*[CorruptRecordException()] * ATTEMPTS), [900, 900, 900])

    assert [outcome.reason for outcome in found if isinstance(outcome, Rejection)] == [RejectionReason.UNAVAILABLE] * 3


async def test_waiting_repeatedly_for_a_stalled_record_leaks_no_future() -> None:
    hanging = PendingRecord("1", b"k", b"x", [])
    PartitionQueue(StalledProducer(), "t", 0, 1_000).add([hanging])
    assert not await wait_for_outcomes([hanging], time.monotonic() + 0.01)
    before = count_futures()
    for _ in range(3):
        assert not await wait_for_outcomes([hanging], time.monotonic() + 0.01)
    assert count_futures() == before


def count_futures() -> int:
    """Count only those of this event loop, because those of earlier tests may be freed at any time."""
    gc.collect()
    # Not isinstance, which loads lazy objects
    futures = [value for value in gc.get_objects() if issubclass(type(value), asyncio.Future)]
    return sum(future.get_loop() is asyncio.get_running_loop() for future in futures)


async def test_a_closed_queue_rejects_its_records() -> None:
    producer = Producer()
    queues = PartitionQueues(producer)
    before = PendingRecord("1", b"k", b"x", [])
    after = PendingRecord("2", b"k", b"x", [])
    queue = queues.to("t", 0, 1_000)
    queue.add([before])
    await queues.aclose()

    queue.add([after])

    assert isinstance(before.outcome, Rejection)
    assert isinstance(after.outcome, Rejection)
    assert producer.stored == 0


class Topics:
    """One topic of one partition."""

    async def of(self, topic: str, **_: object) -> TopicMetadata:
        return TopicMetadata(1, 1_000_000, frozenset({"g"}))

    async def aclose(self) -> None:
        pass


async def test_a_message_that_was_in_doubt_is_stored_when_resent_with_a_new_message() -> None:
    """P5"""
    producer = StalledProducer()
    publisher = KafkaPublisher(producer, cast(TopicCache, Topics()), {"t": 1}, read_settings("kafka://host", {}))
    first = message("t", "first")
    second = message("t", "second")

    (hung,) = await publisher.send([first], deadline=time.monotonic() + 0.05)
    assert isinstance(hung, InDoubt)
    producer.fail(RequestTimedOutError())
    await asyncio.sleep(0)
    outcomes = await publisher.send([first, second], deadline=time.monotonic() + 5)

    assert [type(outcome) for outcome in outcomes] == [Confirmation, Confirmation]
    assert producer.stored == 2


class StalledProducer(Producer):
    """A producer whose first batch stays in flight until `fail` is called."""

    def __init__(self) -> None:
        super().__init__()
        self._first: asyncio.Future[int] | None = asyncio.get_running_loop().create_future()

    async def deliver(self, batch: BatchBuilder, topic: str, partition: int) -> int:
        if self._first is not None:
            return await self._first
        return await super().deliver(batch, topic, partition)

    def fail(self, error: Exception) -> None:
        assert self._first is not None
        self._first.set_exception(error)
        self._first = None


async def test_an_unknown_error_leaves_the_record_in_doubt() -> None:
    (only,) = await outcomes(Producer(KafkaError("unknown")), [10])
    assert isinstance(only, InDoubt)
    (only,) = await outcomes(Producer(), [10])
    assert isinstance(only, Confirmation)
