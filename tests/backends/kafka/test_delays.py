"""Long delays leave their partition, wait on the cluster, and come back when due, whoever dies (C6)."""

from __future__ import annotations

import asyncio
import random
import time
import uuid
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import anyio
import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition
from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from aiokafka.admin.config_resource import ConfigResource, ConfigResourceType
from aiokafka.errors import CommitFailedError, TopicAuthorizationFailedError
from aiokafka.partitioner import murmur2

from reliamq.parts.attempts import Attempts
from reliamq.spi import BrokerUnavailable, Confirmation, Rejection, RejectionReason
from reliamq_kafka.catalog.internal_topics import DELAY_TIERS as WAITS, create_delay_topic
from reliamq_kafka.delays import scheduler
from reliamq_kafka.delays.forwarder import Forwarder
from reliamq_kafka.delays.queue import DelayedRetry, DelayQueue, SharedDelayQueue, open_delay_queue
from reliamq_kafka.delays.scheduler import DelayOffsets, read_delay_offsets
from reliamq_kafka.delays.state import attempts_of
from reliamq_kafka.settings import KafkaSettings, read_settings
from reliamq_kafka.wire.admin import Admin, open_admin
from reliamq_kafka.wire.consumers import open_consumer
from reliamq_kafka.wire.partition_queue import AddressedRecord
from reliamq_kafka.wire.records import headers_of, message_of
from tests.backends.kafka.conftest import PARTITIONS, create_topic, log_of, message
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.kafka import KafkaCluster

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]

LATE = 8.0
"""Seconds by which a short delay may be late here: looks, joining, and a busy machine."""


@dataclass
class Stored:
    """What the client's record has."""

    value: bytes | None
    key: bytes | None = b"k"
    headers: Sequence[tuple[str, bytes]] = ()
    offset: int = 7
    timestamp: int = 0


@pytest.fixture
def settings(settings: KafkaSettings) -> KafkaSettings:
    return settings.model_copy(update={"session_timeout_seconds": 6.0, "rebalance_timeout_seconds": 10.0})


@pytest.fixture
async def name(settings: KafkaSettings) -> AsyncIterator[str]:
    """A topic of delays that is this test's alone."""
    name = f"test-delays-{uuid.uuid4()}"
    yield name
    client = AIOKafkaAdminClient(**settings.connection())
    await client.start()
    await client.delete_topics([name])
    await client.close()


def postponement(topic: str, text: str, seconds: float, key: str | None = "k", **fields: Any) -> DelayedRetry:
    one = message(topic, text, key)
    record = Stored(one.body, one.key, headers_of(one))
    values: dict[str, Any] = {"group": "g", "attempts": Attempts(failures=3)}
    return DelayedRetry(topic, record=record, delay=timedelta(seconds=seconds), **(values | fields))


async def postpone(delays: DelayQueue, *batch: DelayedRetry) -> float:
    """When it was done, by the wall clock."""
    outcomes = await delays.postpone(batch, deadline=time.monotonic() + 20)
    assert [type(outcome) for outcome in outcomes] == [Confirmation] * len(batch)
    return time.time()


async def log(settings: KafkaSettings, topic: str) -> list[Any]:
    """All that is in the topic, by time."""
    return sorted((record for part in await log_of(settings, topic) for record in part), key=lambda one: one.timestamp)


async def until(settings: KafkaSettings, topic: str, enough: Callable[[list[Any]], bool], seconds: float) -> list[Any]:
    deadline = time.monotonic() + seconds
    while not enough(found := await log(settings, topic)):
        assert time.monotonic() < deadline, f"{len(found)} records only"
        await anyio.sleep(0.1)
    return found


async def members(settings: KafkaSettings, name: str) -> int:
    client = AIOKafkaAdminClient(**settings.connection())
    await client.start()
    try:
        (answer,) = await client.describe_consumer_groups([name])
        (group,) = answer.groups
        return len(group[5])
    finally:
        await client.close()


async def until_members(settings: KafkaSettings, name: str, count: int, seconds: float) -> None:
    with anyio.fail_after(seconds):
        while await members(settings, name) != count:
            await anyio.sleep(0.2)


async def level(settings: KafkaSettings, name: str) -> DelayOffsets:
    async with open_admin(settings) as admin, open_consumer(settings) as looker:
        found = await read_delay_offsets(admin, settings, looker, name)
    assert found is not None
    return found


async def test_what_is_due_comes_back_as_it_was_not_early_and_not_much_late(settings: KafkaSettings, name: str) -> None:
    topic = await create_topic(settings, **{"max.message.bytes": "4000000"})
    own = [("x", b"\xff\x00"), ("x", b"twice"), ("reliamq_header_ce_id", b"mine"), ("empty", b"")]
    records = {
        1: Stored(b"\x00body\xff", b"\xfe key", [*headers_of(message(topic, "")), *own]),
        2: Stored(b"no key", None, headers_of(message(topic, "", None))),
        3: Stored(None, b"", own),  # none of ours, and no value
        4: Stored(b"big" * 600_000, b"k", headers_of(message(topic, "", only_group="g"))),
    }
    async with open_delay_queue(settings, name) as delays:
        batch = [
            DelayedRetry(topic, "g", record, Attempts(failures=seconds, crashes=2), timedelta(seconds=seconds - 0.5))
            for seconds, record in records.items()
        ]
        began = time.time()
        confirmed = await postpone(delays, *batch)
        found = await until(settings, topic, lambda log: len(log) == 4, 60)

    by_failures = {attempts_of(one.headers, "g").failures: one for one in found}
    assert sorted(by_failures) == [1, 2, 3, 4]
    for seconds, record in records.items():
        back = by_failures[seconds]
        assert (back.key, back.value) == (record.key, record.value)
        assert [one for one in back.headers if one in record.headers] == list(record.headers)
        assert attempts_of(back.headers, "g") == Attempts(failures=seconds, crashes=2)
        assert attempts_of(back.headers, "h") == Attempts()
        if record.key is not None:
            assert back.partition == (murmur2(record.key) & 0x7FFFFFFF) % PARTITIONS
        arrived = back.timestamp / 1000
        assert arrived <= confirmed + seconds + LATE, f"{seconds} s: after {arrived - confirmed:.3f}"
        assert arrived >= began + seconds - 0.5
    again = by_failures[2]
    assert message_of(topic, again.key, again.value, again.headers).only_group == "g"


async def test_a_returned_message_can_be_postponed_again_and_says_only_the_newest(
    settings: KafkaSettings, topic: str, name: str
) -> None:
    async with open_delay_queue(settings, name) as delays:
        await postpone(delays, postponement(topic, "again", 1, attempts=Attempts(1)))
        (first,) = await until(settings, topic, lambda log: len(log) == 1, 15)
        await postpone(delays, DelayedRetry(topic, "g", first, Attempts(2), timedelta(seconds=1)))
        _, second = await until(settings, topic, lambda log: len(log) == 2, 15)

    assert attempts_of(second.headers, "g") == Attempts(2)
    assert len(second.headers) == len(first.headers)


@pytest.mark.soak
async def test_what_may_not_be_removed_holds_up_no_delay(
    settings: KafkaSettings, topic: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Deleting records needs a permission that reading and writing do not."""
    refused = 0

    async def refuse(*_: object) -> None:
        nonlocal refused
        refused += 1
        raise TopicAuthorizationFailedError

    monkeypatch.setattr(Admin, "delete_before", refuse)
    monkeypatch.setattr(scheduler, "JOIN_SECONDS", 8.0)  # instead of a day
    for number in range(2):  # the second finds that the first was moved
        async with open_delay_queue(settings, name) as delays:
            await postpone(delays, postponement(topic, str(number), 1))
            await until(settings, topic, lambda log, count=number + 1: len(log) == count, 30)  # type: ignore[misc]
            if number:
                await until_members(settings, name, 0, 30)
                await until_members(settings, name, 1, 30)  # so that Kafka does not forget what was moved
    assert refused


async def test_a_group_that_stands_behind_the_end_of_a_log_made_anew_moves_all(
    settings: KafkaSettings, topic: str, name: str
) -> None:
    async with open_admin(settings) as admin:
        await create_delay_topic(admin, settings, name)
    async with open_consumer(settings, name) as consumer:
        parts = [TopicPartition(name, number) for number in range(WAITS)]
        consumer.assign(parts)
        await consumer.commit(dict.fromkeys(parts, 500))
    async with open_delay_queue(settings, name) as delays:
        await postpone(delays, postponement(topic, "due", 1))
        await until(settings, topic, lambda log: len(log) == 1, 30)


@pytest.mark.soak
async def test_what_is_behind_one_that_cannot_be_stored_is_moved_once(
    settings: KafkaSettings, topic: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C6: a partition of the topic of delays takes nothing for a while."""
    send, turns = Forwarder._send, 0

    async def refuse_the_first(self: Forwarder, ways: Mapping[int, AddressedRecord]) -> set[int]:
        nonlocal turns
        turns += any(way.record.value == b"first" for way in ways.values())
        taken = {place: way for place, way in ways.items() if way.record.value != b"first" or turns > 6}
        return await send(self, taken)

    monkeypatch.setattr(Forwarder, "_send", refuse_the_first)
    async with open_delay_queue(settings, name) as delays:
        await postpone(delays, *(postponement(topic, text, 1) for text in ("first", "second", "third")))
        found = await until(settings, topic, lambda log: any(one.value == b"first" for one in log), 90)

    assert sorted(one.value for one in found) == [b"first", b"second", b"third"]


async def test_a_batch_that_fails_takes_no_partition_from_another(
    settings: KafkaSettings, topic: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_delay_queue(settings, name) as delays:

        async def fail_meanwhile(*_: object) -> float:
            delays._partitions = 0
            return float("inf")

        monkeypatch.setattr(delays, "_limit", fail_meanwhile)
        await postpone(delays, postponement(topic, "m", 3600))


async def test_a_long_delay_holds_up_no_short_one_and_stays(settings: KafkaSettings, topic: str, name: str) -> None:
    async with open_delay_queue(settings, name) as delays:
        await postpone(delays, postponement(topic, "in an hour", 3600), postponement(topic, "in days", 30 * 86400))
        await postpone(delays, *(postponement(topic, str(n), 1) for n in range(3)))
        found = await until(settings, topic, lambda log: len(log) == 3, 15)
        await anyio.sleep(2)
        assert await log(settings, topic) == found
    assert [one.value for one in found] == [b"0", b"1", b"2"]
    left = await level(settings, name)
    assert {
        number: end - left.forwarded[number] for number, end in left.end.items() if end > left.forwarded[number]
    } == {
        11: 1,  # 2048 s of the hour
        19: 1,
    }


async def test_the_order_of_equal_delays_is_kept(settings: KafkaSettings, topic: str, name: str) -> None:
    async with open_delay_queue(settings, name) as delays:
        for start in range(0, 600, 100):
            await postpone(delays, *(postponement(topic, str(n), 3) for n in range(start, start + 100)))
        found = await until(settings, topic, lambda log: len(log) >= 600, 20)
    by_offset = sorted(found, key=lambda one: one.offset)
    assert [int(one.value) for one in by_offset] == list(range(600))


@pytest.mark.soak
async def test_a_mover_that_is_cancelled_anywhere_repeats_and_loses_nothing(
    settings: KafkaSettings, topic: str, name: str
) -> None:
    seed = random.randrange(10**6)
    lots = random.Random(seed)
    sent = 0
    for _ in range(25):
        async with open_delay_queue(settings, name) as delays:
            await postpone(
                delays,
                *(postponement(topic, str(n), lots.choice([1, 1, 2, 3]), f"{n}") for n in range(sent, sent + 20)),
            )
            sent += 20
            await anyio.sleep(lots.choice([lots.uniform(0.0, 0.3), lots.uniform(0.2, 2.0)]))
    expected = {str(n).encode() for n in range(sent)}
    async with open_delay_queue(settings, name):
        found = await until(settings, topic, lambda log: {one.value for one in log} >= expected, 30)
    assert {one.value for one in found} == expected, f"seed {seed}"
    assert all(attempts_of(one.headers, "g").failures == 3 for one in found)


@pytest.mark.parametrize("answered", [False, True])
async def test_a_mover_that_ends_between_storing_and_committing_repeats_and_loses_nothing(
    settings: KafkaSettings, topic: str, name: str, monkeypatch: pytest.MonkeyPatch, answered: bool
) -> None:
    reached = asyncio.Event()
    commit = AIOKafkaConsumer.commit

    async def stuck(consumer: AIOKafkaConsumer, offsets: Any) -> None:
        if answered:
            reached.set()
            raise CommitFailedError
        reached.set()
        await asyncio.sleep(60)

    async with AsyncExitStack() as stack:
        monkeypatch.setattr(AIOKafkaConsumer, "commit", stuck)
        delays = await stack.enter_async_context(open_delay_queue(settings, name))
        await postpone(delays, *(postponement(topic, str(n), 1) for n in range(5)))
        async with asyncio.timeout(15):
            await reached.wait()
        if answered:  # this mover joins again by itself
            monkeypatch.setattr(AIOKafkaConsumer, "commit", commit)
            await until(settings, topic, lambda log: len(log) >= 10, 15)
    monkeypatch.setattr(AIOKafkaConsumer, "commit", commit)
    async with open_delay_queue(settings, name):
        with anyio.fail_after(20):
            while not (await level(settings, name)).empty:
                await anyio.sleep(0.2)
    found = sorted(await log(settings, topic), key=lambda one: one.offset)
    assert [one.value for one in found] == [b"0", b"1", b"2", b"3", b"4"] * 2


async def test_a_trim_by_another_process_while_the_offsets_are_read_is_not_an_outage(
    settings, topic, name, monkeypatch
):
    async def keep_records(*_):
        return {}

    with monkeypatch.context() as patch:
        patch.setattr(Admin, "delete_before", keep_records)
        async with open_delay_queue(settings, name) as delays:
            await postpone(delays, postponement(topic, "retry", 1))
            with anyio.fail_after(40):
                while not (await level(settings, name)).removable:
                    await anyio.sleep(0.2)

    read_batches = Admin.read_batches

    async def trim_then_read(admin, log, *arguments):
        await admin.delete_before(log.topic, {log.partition: log.end})
        return await read_batches(admin, log, *arguments)

    monkeypatch.setattr(Admin, "read_batches", trim_then_read)

    assert (await level(settings, name)).empty
    assert not (await level(settings, name)).removable


async def test_two_movers_share_the_work(settings: KafkaSettings, topic: str, name: str) -> None:
    async with AsyncExitStack() as stack:
        first, second = [await stack.enter_async_context(open_delay_queue(settings, name)) for _ in range(2)]
        await postpone(first, postponement(topic, "an hour", 3600))
        await until_members(settings, name, 2, 15)
        await anyio.sleep(1)
        for delays in (first, second):
            await postpone(delays, *(postponement(topic, str(n), 1 + n % 4, f"{n}") for n in range(200)))
        found = await until(settings, topic, lambda log: len(log) >= 400, 20)
        assert len(found) == 400  # and nothing twice, while nobody dies

    await until_members(settings, name, 0, 60)


async def test_while_nothing_is_delayed_nobody_is_in_the_group_and_what_was_moved_is_removed(
    settings: KafkaSettings, topic: str, name: str
) -> None:
    async with open_delay_queue(settings, name) as delays:
        await anyio.sleep(1)  # without the topic
        assert await members(settings, name) == 0
        await postpone(delays, postponement(topic, "soon", 1))
        await until(settings, topic, lambda log: len(log) == 1, 15)
        await until_members(settings, name, 0, 20)
        levels = await level(settings, name)
        assert levels.empty
        assert levels.removable == {}
        assert sum(levels.first.values()) == 1

        await postpone(delays, postponement(topic, "once more", 1))
        await until(settings, topic, lambda log: len(log) == 2, 15)


async def test_a_topic_that_does_not_take_its_record_holds_up_no_other(
    settings: KafkaSettings, topic: str, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    small = await create_topic(settings)
    async with open_delay_queue(settings, name) as delays:
        await postpone(delays, postponement(small, "in an hour", 3600))  # what small takes is known from now on
        async with open_admin(settings) as admin:
            smaller = {"max.message.bytes": "1000"}
            await admin._client.alter_configs([ConfigResource(ConfigResourceType.TOPIC, small, smaller)])
        await postpone(
            delays,
            postponement("no-such-topic", "lost?", 1),
            postponement(topic, "of no group", 1, group="nobody"),
            postponement(small, "too large by then" * 1000, 1),
            postponement("no such name!", "x", 1),
            postponement(topic, "fine", 1),
        )
        found = await until(settings, topic, lambda log: len(log) == 1, 15)
        with anyio.fail_after(10):
            left = await level(settings, name)
            while sum(left.end[again] for again in (5, 6, 7)) < 4 or left.forwarded[0] < 5:
                await anyio.sleep(0.2)
                left = await level(settings, name)
    assert [one.value for one in found] == [b"fine"]
    assert await log(settings, small) == []


async def test_what_would_not_fit_into_its_topic_again_is_not_taken(
    settings: KafkaSettings, topic: str, name: str
) -> None:
    """Other programs compress what they write, and the limit is for what is written."""
    large = Stored(b"0" * 1_100_000, b"k", headers_of(message(topic, "")))
    async with open_delay_queue(settings, name) as delays:
        refused, taken = await delays.postpone(
            [
                DelayedRetry(topic, "g", large, Attempts(1), timedelta(seconds=1)),
                postponement(topic, "fine", 1),
            ],
            deadline=time.monotonic() + 20,
        )
        assert isinstance(refused, Rejection)
        assert refused.reason is RejectionReason.TOO_LARGE
        assert isinstance(taken, Confirmation)
        (found,) = await until(settings, topic, lambda log: len(log) == 1, 15)
    assert found.value == b"fine"


@pytest.mark.soak
async def test_waits_without_a_leader_hold_up_no_others(
    breakable_kafka: KafkaCluster, settings: KafkaSettings, topic: str, name: str
) -> None:
    """Each wait has a partition of its own."""
    async with open_admin(settings) as admin:
        await admin.create(NewTopic(name, -1, -1, {number: [number % 3 + 1] for number in range(WAITS)}))
        await admin.wait_for_leaders(name)
    async with open_delay_queue(settings, name) as delays:
        await postpone(delays, postponement(topic, "without a leader", 8), postponement(topic, "fine", 16))
    breakable_kafka.brokers[0].kill()  # which has the wait of eight seconds, and not that of sixteen
    async with open_delay_queue(settings, name):
        (found,) = await until(settings, topic, lambda log: len(log) == 1, 60)
        assert found.value == b"fine"

        breakable_kafka.brokers[0].start()
        await until(settings, topic, lambda log: len(log) == 2, 60)


async def test_the_topic_is_made_as_safe_as_the_settings_ask(settings: KafkaSettings, name: str) -> None:
    async with open_admin(settings) as admin:
        assert await create_delay_topic(admin, settings, name) == WAITS
        assert await create_delay_topic(admin, settings, name) == WAITS
        live = await admin.topic_settings(name)
        partitions = await admin.wait_for_leaders(name)
    assert {len(part.replicas) for part in partitions} == {3}
    wanted = {
        "min.insync.replicas": "2",
        "unclean.leader.election.enable": "false",
        "retention.ms": "-1",
        "message.timestamp.type": "LogAppendTime",
    }
    assert wanted.items() <= live.items()


async def test_many_users_share_one_mover(settings: KafkaSettings, topic: str, name: str) -> None:
    shared = SharedDelayQueue(settings, name)
    async with shared.in_use() as one, shared.in_use() as other:
        assert one is other
        await postpone(one, postponement(topic, "an hour", 3600))
        await until_members(settings, name, 1, 15)
    assert await members(settings, name) == 0
    async with shared.in_use() as later:
        assert later is not one
        await until_members(settings, name, 1, 15)


async def test_without_a_broker_nothing_is_called_stored(name: str) -> None:
    settings = read_settings(f"kafka://{CLOSED_ADDRESS}", {"request_timeout_seconds": 1})
    async with open_delay_queue(settings, f"not-{name}") as delays:
        with pytest.raises(BrokerUnavailable):
            await delays.postpone([postponement("t", "x", 1)], deadline=time.monotonic() + 2)
        assert await delays.postpone([], deadline=0) == ()
