"""What is on its way to a partition, when the client says that it does not know (P2 P5).

The client's own batches, and a producer that answers as real ones did; on a cluster these moments cannot be met.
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
from reliamq_kafka.wire.private import Batch
from tests.backends.kafka.conftest import message

pytestmark = pytest.mark.anyio


class Producer:
    """Answers one batch after another as ``answers`` says; None stores it."""

    def __init__(self, *answers: Exception | None, replacing: Exception | None = None) -> None:
        self.answers, self.replacing, self.generation, self.stored = list(answers), replacing, 0, 0

    async def deliver(self, batch: BatchBuilder, topic: str, partition: int) -> int:
        await asyncio.sleep(0)
        answer = self.answers.pop(0) if self.answers else None
        if answer is not None:
            raise answer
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


async def outcomes_of(producer: Producer, *sendings: PendingRecord, limit: int = 1_000) -> list[Outcome | None]:
    queue = PartitionQueue(producer, "t", 0, limit)
    queue.add(sendings)
    await wait_for_outcomes(sendings, asyncio.get_running_loop().time() + 5)
    return [sending.outcome for sending in sendings]


async def test_nothing_is_stored_behind_what_is_in_doubt() -> None:
    producer = Producer(RequestTimedOutError())

    first, *behind = await outcomes(producer, [900, 900, 900])

    assert isinstance(first, InDoubt)
    assert [type(one) for one in behind] == [Rejection, Rejection]
    assert not any(isinstance(one, Rejection) and one.reason.judges_message for one in behind)
    assert (producer.stored, producer.generation) == (0, 1)


async def test_while_the_guilty_are_looked_for_nothing_is_stored_behind_what_is_in_doubt() -> None:
    producer = Producer(MessageSizeTooLargeError(), RequestTimedOutError())

    found = await outcomes(producer, [10, 10, 10, 10])

    assert [type(one) for one in found] == [InDoubt, InDoubt, Rejection, Rejection]


def chained(*keys: str) -> list[PendingRecord]:
    """Messages named by key and place, each in its key's chain."""
    chains, sendings = Chains(), []
    for key in keys:
        place = chains.join(message("t", "", key))
        sending = PendingRecord(f"{key}{place.number if place else ''}", key.encode(), b"x" * 10, [])
        sending.join_chain(place)
        sendings.append(sending)
    return sendings


async def test_behind_a_message_that_kafka_refuses_its_key_stops_and_the_others_are_stored() -> None:
    """P5: the first half is halved until the guilty one is found, and the rest of its key is taken out."""
    too_large = MessageSizeTooLargeError()
    sendings = chained("a", "b", "b", "a", "c", "b")
    # All; a0 b0 b1; a0 is stored; b0 b1 a1 c0 b2; b0 b1; b0; a1 c0 are stored
    producer = Producer(too_large, too_large, None, too_large, too_large, too_large)

    found = await outcomes_of(producer, *sendings)

    reasons = {one.message_id: one.reason for one in found if isinstance(one, Rejection)}
    assert reasons == {"b0": RejectionReason.TOO_LARGE, "b1": RejectionReason.BEHIND, "b2": RejectionReason.BEHIND}
    assert [type(one) for one in found] == [Confirmation, Rejection, Rejection, Confirmation, Confirmation, Rejection]
    assert producer.stored == 3


async def test_behind_a_message_of_an_earlier_batch_that_kafka_refuses_its_key_stops() -> None:
    """P5"""
    sendings = chained("b", "a", "b", "a")

    found = await outcomes_of(Producer(MessageSizeTooLargeError()), *sendings, limit=10)

    assert [getattr(one, "reason", None) for one in found] == [
        RejectionReason.TOO_LARGE,
        None,
        RejectionReason.BEHIND,
        None,
    ]


async def test_a_producer_that_cannot_be_made_again_leaves_nobody_waiting() -> None:
    found = await outcomes(Producer(MessageSizeTooLargeError(), replacing=RuntimeError("certificate")), [10, 10])

    assert [type(one) for one in found] == [InDoubt, InDoubt]


def a_message(headers: Mapping[Any, Any]) -> PendingRecord:
    return PendingRecord("wrong", None, b"x", Message("t", b"x", "wrong", "T", "s", datetime.now(UTC), headers=headers))


@pytest.mark.parametrize(
    "wrong",
    [
        PendingRecord("wrong", b"k", b"x", [("name", "text")]),  # type: ignore[list-item]  # a header must be bytes
        a_message({"name": b"bytes"}),  # and a message's must be text
        a_message({"name": "\udfff"}),
        a_message({1: "one"}),
    ],
)
async def test_what_cannot_be_written_is_rejected_alone(wrong: PendingRecord) -> None:
    found = await outcomes_of(Producer(), PendingRecord("a", b"k", b"x", []), wrong, PendingRecord("b", b"k", b"x", []))

    assert [type(one) for one in found] == [Confirmation, Rejection, Confirmation]


class SlowBatch(Batch):
    """Somebody else has the processor while it is filled."""

    def put(self, *record: Any) -> bool:
        if self.record_count() == 1:
            time.sleep(0.1)
        return super().put(*record)


@pytest.mark.parametrize("size", range(900, 930, 5))
async def test_a_batch_that_is_written_once_more_confirms_no_message_that_it_has_no_room_for(
    size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    producer = Producer(OutOfOrderSequenceNumber())
    kinds = chain([Batch, SlowBatch], repeat(Batch))
    monkeypatch.setattr("reliamq_kafka.wire.partition_queue.Batch", lambda *options: next(kinds)(*options))

    found = await outcomes(producer, [size] * 100, limit=64 * 1024)

    assert [type(one) for one in found] == [Confirmation] * 100
    assert producer.stored == 100


async def test_what_is_refused_for_all_that_goes_there_is_tried_once_and_not_message_by_message() -> None:
    producer = Producer(*[TopicAuthorizationFailedError()] * 20)

    found = await outcomes(producer, [10] * 8)

    assert {one.reason for one in found if isinstance(one, Rejection)} == {RejectionReason.REFUSED}
    assert (len(found), producer.generation) == (8, 1)


async def test_what_never_gets_through_is_given_back_with_all_that_waits_behind_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("reliamq_kafka.wire.partition_queue.RetryDelay.longer", lambda _: 0.0)

    found = await outcomes(Producer(*[CorruptRecordException()] * ATTEMPTS), [900, 900, 900])

    assert [one.reason for one in found if isinstance(one, Rejection)] == [RejectionReason.UNAVAILABLE] * 3


async def test_whoever_asks_again_and_again_for_what_hangs_leaves_nothing_behind() -> None:
    hanging = PendingRecord("1", b"k", b"x", [])
    PartitionQueue(Hanging(), "t", 0, 1_000).add([hanging])
    assert not await wait_for_outcomes([hanging], time.monotonic() + 0.01)
    before = futures()
    for _ in range(3):
        assert not await wait_for_outcomes([hanging], time.monotonic() + 0.01)
    assert futures() == before


def futures() -> int:
    """How many there are in the process."""
    gc.collect()
    return sum(issubclass(type(one), asyncio.Future) for one in gc.get_objects())  # isinstance asks lazy objects


async def test_a_closed_queue_sends_nothing_and_says_so() -> None:
    producer = Producer()
    queues = PartitionQueues(producer)
    before, after = PendingRecord("1", b"k", b"x", []), PendingRecord("2", b"k", b"x", [])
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


async def test_what_is_repeated_after_a_doubt_is_stored_before_what_comes_with_it() -> None:
    """P5"""
    producer = Hanging()
    publisher = KafkaPublisher(producer, cast(TopicCache, Topics()), {"t": 1}, read_settings("kafka://host", {}))
    first, second = message("t", "first"), message("t", "second")

    (hung,) = await publisher.send([first], deadline=time.monotonic() + 0.05)
    assert isinstance(hung, InDoubt)
    producer.fail(RequestTimedOutError())
    await asyncio.sleep(0)
    outcomes = await publisher.send([first, second], deadline=time.monotonic() + 5)

    assert [type(one) for one in outcomes] == [Confirmation, Confirmation]
    assert producer.stored == 2


class Hanging(Producer):
    """The first batch is on its way until it is told to fail."""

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


async def test_an_error_that_nobody_knows_is_doubt() -> None:
    (only,) = await outcomes(Producer(KafkaError("what?")), [10])
    assert isinstance(only, InDoubt)
    (only,) = await outcomes(Producer(), [10])
    assert isinstance(only, Confirmation)
