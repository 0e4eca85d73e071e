"""Long retries wait in the delay topic, and return to their own topic when due, also after a crash (C6)."""

from __future__ import annotations

import asyncio
import random
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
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
from reliamq.runtime.sharing import Shared
from reliamq.spi import BrokerUnavailable, Confirmation, Rejection, RejectionReason
from reliamq_kafka.catalog.internal_topics import DELAY_TIERS, create_delay_topic
from reliamq_kafka.delays import scheduler
from reliamq_kafka.delays.forwarder import Forwarder
from reliamq_kafka.delays.queue import DelayedRetry, DelayQueue, open_delay_queue
from reliamq_kafka.delays.scheduler import DelayOffsets, read_delay_offsets
from reliamq_kafka.delays.state import attempts_of
from reliamq_kafka.settings import KafkaSettings, read_settings
from reliamq_kafka.wire.admin import Admin, open_admin
from reliamq_kafka.wire.consumers import open_consumer
from reliamq_kafka.wire.partition_queue import AddressedRecord
from reliamq_kafka.wire.records import headers_of, message_of
from tests.backends.kafka.conftest import PARTITIONS, create_topic, log_of, message, wait_for_records
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.kafka import KafkaCluster
from tests.support.tiers import full
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]


@dataclass
class Stored:
    """The attributes of aiokafka's `ConsumerRecord` that the backend reads."""

    value: bytes | None
    key: bytes | None = b"k"
    headers: Sequence[tuple[str, bytes]] = ()
    offset: int = 7
    timestamp: int = 0


@pytest.fixture
def name() -> str:
    """The name of the delay topic and of its consumer group."""
    return f"test-delays-{uuid.uuid4()}"


def delayed_retry(topic: str, text: str, seconds: float, key: str | None = "k", **fields: Any) -> DelayedRetry:
    sent = message(topic, text, key)
    record = Stored(sent.body, sent.key, headers_of(sent))
    values: dict[str, Any] = {"group": "g", "attempts": Attempts(failures=3)}
    return DelayedRetry(topic, record=record, delay=timedelta(seconds=seconds), **(values | fields))


async def postpone(delays: DelayQueue, *batch: DelayedRetry) -> None:
    outcomes = await delays.postpone(batch, deadline=time.monotonic() + TIMEOUT_SECONDS)
    assert [type(outcome) for outcome in outcomes] == [Confirmation] * len(batch)


async def records_of(settings: KafkaSettings, topic: str) -> list[Any]:
    """Return all records of the topic, sorted by timestamp."""
    return sorted(
        (record for part in await log_of(settings, topic) for record in part), key=lambda record: record.timestamp
    )


async def returned_records(settings: KafkaSettings, topic: str, count: int) -> list[Any]:
    """Wait for exactly `count` records in the topic, and return them."""
    await wait_for_records(settings, topic, count)
    records = await records_of(settings, topic)
    assert len(records) == count
    return records


async def count_members(settings: KafkaSettings, name: str) -> int:
    client = AIOKafkaAdminClient(**settings.connection())
    await client.start()
    try:
        (response,) = await client.describe_consumer_groups([name])
        (group,) = response.groups
        return len(group[5])
    finally:
        await client.close()


async def wait_for_members(settings: KafkaSettings, name: str, count: int) -> None:
    async def has_count() -> bool:
        return await count_members(settings, name) == count

    await eventually(has_count)


async def wait_for_offsets(settings: KafkaSettings, name: str, condition: Callable[[DelayOffsets], object]) -> None:
    async with open_admin(settings) as admin:

        async def is_met() -> object:
            return condition(await read_delay_offsets(admin, settings, name))

        await eventually(is_met)


async def delay_offsets(settings: KafkaSettings, name: str) -> DelayOffsets:
    async with open_admin(settings) as admin:
        found = await read_delay_offsets(admin, settings, name)
    assert found is not None
    return found


@pytest.mark.full
async def test_due_records_return_unchanged_and_never_early(settings: KafkaSettings, name: str) -> None:
    topic = await create_topic(settings, **{"max.message.bytes": "4000000"})
    own = [("x", b"\xff\x00"), ("x", b"twice"), ("reliamq_header_ce_id", b"mine"), ("empty", b"")]
    records = {
        1: Stored(b"\x00body\xff", b"\xfe key", [*headers_of(message(topic, "")), *own]),
        2: Stored(b"no key", None, headers_of(message(topic, "", None))),
        3: Stored(None, b"", own),  # an external tombstone
        4: Stored(b"big" * 600_000, b"k", headers_of(message(topic, "", only_group="g"))),
    }
    async with open_delay_queue(settings, name) as delays:
        batch = [
            DelayedRetry(topic, "g", record, Attempts(failures=seconds, crashes=2), timedelta(seconds=seconds - 0.5))
            for seconds, record in records.items()
        ]
        began = time.time()
        await postpone(delays, *batch)
        found = await returned_records(settings, topic, 4)

    by_failures = {attempts_of(record.headers, "g").failures: record for record in found}
    assert sorted(by_failures) == [1, 2, 3, 4]
    for seconds, record in records.items():
        returned = by_failures[seconds]
        assert (returned.key, returned.value) == (record.key, record.value)
        assert [header for header in returned.headers if header in record.headers] == list(record.headers)
        assert attempts_of(returned.headers, "g") == Attempts(failures=seconds, crashes=2)
        assert attempts_of(returned.headers, "h") == Attempts()
        if record.key is not None:
            assert returned.partition == (murmur2(record.key) & 0x7FFFFFFF) % PARTITIONS
        arrived = returned.timestamp / 1000
        assert arrived >= began + seconds - 0.5

    # The records waited no longer than necessary: 1 s, 2 s, 2 + 1 s and 4 s.
    assert {tier: end for tier, end in (await delay_offsets(settings, name)).end.items() if end} == {0: 2, 1: 2, 2: 1}
    again = by_failures[2]
    assert message_of(topic, again.key, again.value, again.headers).only_group == "g"


@pytest.mark.full
async def test_a_returned_record_can_be_delayed_again_and_has_only_the_latest_attempts(
    settings: KafkaSettings, topic: str, name: str
) -> None:
    async with open_delay_queue(settings, name) as delays:
        await postpone(delays, delayed_retry(topic, "again", 1, attempts=Attempts(1)))
        (first,) = await returned_records(settings, topic, 1)
        await postpone(delays, DelayedRetry(topic, "g", first, Attempts(2), timedelta(seconds=1)))
        _, second = await returned_records(settings, topic, 2)

    assert attempts_of(second.headers, "g") == Attempts(2)
    assert len(second.headers) == len(first.headers)


@pytest.mark.soak
async def test_retries_are_forwarded_without_permission_to_delete_records(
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
    for number in range(2):  # the second scheduler must not forward the first record again
        async with open_delay_queue(settings, name) as delays:
            await postpone(delays, delayed_retry(topic, str(number), 1))
            await returned_records(settings, topic, number + 1)
            if number:
                await wait_for_members(settings, name, 0)
                await wait_for_members(settings, name, 1)  # keeps the committed offsets from expiring
    assert refused


@pytest.mark.full
async def test_a_committed_offset_beyond_the_end_of_a_recreated_delay_topic_skips_nothing(
    settings: KafkaSettings, topic: str, name: str
) -> None:
    async with open_admin(settings) as admin:
        await create_delay_topic(admin, settings, name)
    async with open_consumer(settings, name) as consumer:
        parts = [TopicPartition(name, number) for number in range(DELAY_TIERS)]
        consumer.assign(parts)
        await consumer.commit(dict.fromkeys(parts, 500))
    async with open_delay_queue(settings, name) as delays:
        await postpone(delays, delayed_retry(topic, "due", 1))
        await returned_records(settings, topic, 1)


@pytest.mark.soak
async def test_records_after_a_rejected_record_are_forwarded_once(
    settings: KafkaSettings, topic: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C6: a partition rejects writes for a while."""
    send = Forwarder._send
    attempts = 0

    async def refuse_the_first(self: Forwarder, routes: Mapping[int, AddressedRecord]) -> set[int]:
        nonlocal attempts
        attempts += any(route.record.value == b"first" for route in routes.values())
        accepted = {index: route for index, route in routes.items() if route.record.value != b"first" or attempts > 6}
        return await send(self, accepted)

    monkeypatch.setattr(Forwarder, "_send", refuse_the_first)
    async with open_delay_queue(settings, name) as delays:
        await postpone(delays, *(delayed_retry(topic, text, 1) for text in ("first", "second", "third")))
        await wait_for_offsets(settings, name, lambda offsets: offsets.empty)
        found = await records_of(settings, topic)

    assert sorted(record.value for record in found) == [b"first", b"second", b"third"]


@pytest.mark.full
async def test_a_failing_batch_does_not_reset_the_partition_count_of_a_concurrent_batch(
    settings: KafkaSettings, topic: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_delay_queue(settings, name) as delays:

        async def fail_meanwhile(*_: object) -> float:
            delays._partitions = 0
            return float("inf")

        monkeypatch.setattr(delays, "_limit", fail_meanwhile)
        await postpone(delays, delayed_retry(topic, "m", 3600))


@pytest.mark.full
async def test_a_long_delay_stays_pending_and_blocks_no_short_delay(
    settings: KafkaSettings, topic: str, name: str
) -> None:
    async with open_delay_queue(settings, name) as delays:
        await postpone(delays, delayed_retry(topic, "in an hour", 3600), delayed_retry(topic, "in days", 30 * 86400))
        await postpone(delays, *(delayed_retry(topic, str(n), 1) for n in range(3)))
        found = await returned_records(settings, topic, 3)
        await wait_for_offsets(settings, name, lambda offsets: offsets.forwarded[0] == 3)
        assert await records_of(settings, topic) == found
    assert [record.value for record in found] == [b"0", b"1", b"2"]
    offsets = await delay_offsets(settings, name)
    pending = {tier: end - offsets.forwarded[tier] for tier, end in offsets.end.items()}
    assert {tier: count for tier, count in pending.items() if count} == {
        11: 1,  # 2048 s of the hour
        19: 1,
    }


@pytest.mark.full
async def test_the_order_of_equal_delays_is_kept(settings: KafkaSettings, topic: str, name: str) -> None:
    async with open_delay_queue(settings, name) as delays:
        for start in range(0, 600, 100):
            await postpone(delays, *(delayed_retry(topic, str(n), 3) for n in range(start, start + 100)))
        found = await returned_records(settings, topic, 600)
    by_offset = sorted(found, key=lambda record: record.offset)
    assert [int(record.value) for record in by_offset] == list(range(600))


@pytest.mark.soak
async def test_cancelling_a_scheduler_at_random_times_loses_no_record(
    settings: KafkaSettings, topic: str, name: str
) -> None:
    seed = random.randrange(10**6)
    generator = random.Random(seed)
    sent = 0
    for _ in range(25):
        async with open_delay_queue(settings, name) as delays:
            await postpone(
                delays,
                *(delayed_retry(topic, str(n), generator.choice([1, 1, 2, 3]), f"{n}") for n in range(sent, sent + 20)),
            )
            sent += 20
            await anyio.sleep(generator.choice([generator.uniform(0.0, 0.3), generator.uniform(0.2, 2.0)]))
    expected = {str(n).encode() for n in range(sent)}
    async with open_delay_queue(settings, name):
        await wait_for_offsets(settings, name, lambda offsets: offsets.empty)
        found = await records_of(settings, topic)
    assert {record.value for record in found} == expected, f"seed {seed}"
    assert all(attempts_of(record.headers, "g").failures == 3 for record in found)


@pytest.mark.parametrize("commit_fails", [False, *full(True)])
async def test_records_that_were_forwarded_but_not_committed_are_forwarded_again(
    settings: KafkaSettings, topic: str, name: str, monkeypatch: pytest.MonkeyPatch, commit_fails: bool
) -> None:
    reached = asyncio.Event()
    commit = AIOKafkaConsumer.commit

    async def failing_commit(consumer: AIOKafkaConsumer, offsets: Any) -> None:
        reached.set()
        if commit_fails:
            raise CommitFailedError
        await anyio.sleep_forever()

    async with AsyncExitStack() as stack:
        monkeypatch.setattr(AIOKafkaConsumer, "commit", failing_commit)
        delays = await stack.enter_async_context(open_delay_queue(settings, name))
        await postpone(delays, *(delayed_retry(topic, str(n), 1) for n in range(5)))
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await reached.wait()
        if commit_fails:  # the scheduler rejoins the group
            monkeypatch.setattr(AIOKafkaConsumer, "commit", commit)
            await returned_records(settings, topic, 10)
    monkeypatch.setattr(AIOKafkaConsumer, "commit", commit)
    async with open_delay_queue(settings, name):
        await wait_for_offsets(settings, name, lambda offsets: offsets.empty)
    found = sorted(await records_of(settings, topic), key=lambda record: record.offset)
    assert [record.value for record in found] == [b"0", b"1", b"2", b"3", b"4"] * 2


@pytest.mark.full
async def test_a_trim_by_another_process_while_the_offsets_are_read_is_not_an_outage(
    settings, topic, name, monkeypatch
):
    async def keep_records(*_):
        return {}

    with monkeypatch.context() as patch:
        patch.setattr(Admin, "delete_before", keep_records)
        async with open_delay_queue(settings, name) as delays:
            await postpone(delays, delayed_retry(topic, "retry", 1))
            await wait_for_offsets(settings, name, lambda offsets: offsets.removable)

    read_batches = Admin.read_batches

    async def trim_then_read(admin, log, *arguments):
        await admin.delete_before(log.topic, {log.partition: log.end})
        return await read_batches(admin, log, *arguments)

    monkeypatch.setattr(Admin, "read_batches", trim_then_read)

    assert (await delay_offsets(settings, name)).empty
    assert not (await delay_offsets(settings, name)).removable


@pytest.mark.full
async def test_two_schedulers_forward_each_record_once(settings: KafkaSettings, topic: str, name: str) -> None:
    async with AsyncExitStack() as stack:
        first, second = [await stack.enter_async_context(open_delay_queue(settings, name)) for _ in range(2)]
        await postpone(first, delayed_retry(topic, "an hour", 3600))
        await wait_for_members(settings, name, 2)
        for delays in (first, second):
            await postpone(delays, *(delayed_retry(topic, str(n), 1 + n % 4, f"{n}") for n in range(200)))
        await returned_records(settings, topic, 400)

    await wait_for_members(settings, name, 0)


@pytest.mark.full
async def test_an_idle_scheduler_leaves_the_group_and_deletes_forwarded_records(
    settings: KafkaSettings, topic: str, name: str
) -> None:
    async with open_delay_queue(settings, name) as delays:
        await anyio.sleep(1)  # the delay topic does not exist yet
        assert await count_members(settings, name) == 0
        await postpone(delays, delayed_retry(topic, "soon", 1))
        await returned_records(settings, topic, 1)
        await wait_for_members(settings, name, 0)
        offsets = await delay_offsets(settings, name)
        assert offsets.empty
        assert offsets.removable == {}
        assert sum(offsets.first.values()) == 1

        await postpone(delays, delayed_retry(topic, "once more", 1))
        await returned_records(settings, topic, 2)


async def test_a_topic_that_rejects_its_record_blocks_no_other_topic(
    settings: KafkaSettings, topic: str, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    small = await create_topic(settings)
    async with open_delay_queue(settings, name) as delays:
        await postpone(delays, delayed_retry(small, "in an hour", 3600))  # caches the size limit
        async with open_admin(settings) as admin:
            smaller = {"max.message.bytes": "1000"}
            await admin._client.alter_configs([ConfigResource(ConfigResourceType.TOPIC, small, smaller)])
        await postpone(
            delays,
            delayed_retry("no-such-topic", "lost?", 1),
            delayed_retry(topic, "of no group", 1, group="undeclared"),
            delayed_retry(small, "too large by then" * 1000, 1),
            delayed_retry("no such name!", "x", 1),
            delayed_retry(topic, "fine", 1),
        )
        found = await returned_records(settings, topic, 1)
        await wait_for_offsets(
            settings,
            name,
            lambda offsets: sum(offsets.end[tier] for tier in (5, 6, 7)) >= 4 and offsets.forwarded[0] >= 5,
        )
    assert [record.value for record in found] == [b"fine"]
    assert await records_of(settings, small) == []


@pytest.mark.full
async def test_a_record_that_is_too_large_to_return_to_its_topic_is_rejected(
    settings: KafkaSettings, topic: str, name: str
) -> None:
    """An external producer can store such a record, because Kafka's limit applies after compression."""
    large = Stored(b"0" * 1_100_000, b"k", headers_of(message(topic, "")))
    async with open_delay_queue(settings, name) as delays:
        refused, accepted = await delays.postpone(
            [
                DelayedRetry(topic, "g", large, Attempts(1), timedelta(seconds=1)),
                delayed_retry(topic, "fine", 1),
            ],
            deadline=time.monotonic() + TIMEOUT_SECONDS,
        )
        assert isinstance(refused, Rejection)
        assert refused.reason is RejectionReason.TOO_LARGE
        assert isinstance(accepted, Confirmation)
        (found,) = await returned_records(settings, topic, 1)
    assert found.value == b"fine"


@pytest.mark.soak
async def test_a_tier_without_a_leader_blocks_no_other_tier(
    breakable_kafka: KafkaCluster, settings: KafkaSettings, topic: str, name: str
) -> None:
    """Each tier is a partition."""
    async with open_admin(settings) as admin:
        await admin.create(NewTopic(name, -1, -1, {number: [number % 3 + 1] for number in range(DELAY_TIERS)}))
        await admin.wait_for_leaders(name)
    async with open_delay_queue(settings, name) as delays:
        await postpone(delays, delayed_retry(topic, "without a leader", 8), delayed_retry(topic, "fine", 16))
    breakable_kafka.brokers[0].kill()  # it has the tier of 8 s, but not the tier of 16 s
    async with open_delay_queue(settings, name):
        (found,) = await returned_records(settings, topic, 1)
        assert found.value == b"fine"

        breakable_kafka.brokers[0].start()
        await returned_records(settings, topic, 2)


async def test_the_delay_topic_is_created_with_the_configured_durability(settings: KafkaSettings, name: str) -> None:
    async with open_admin(settings) as admin:
        assert await create_delay_topic(admin, settings, name) == DELAY_TIERS
        assert await create_delay_topic(admin, settings, name) == DELAY_TIERS
        live = await admin.topic_settings(name)
        partitions = await admin.wait_for_leaders(name)
    assert {len(part.replicas) for part in partitions} == {settings.replication_factor}
    wanted = {
        "min.insync.replicas": str(settings.min_insync_replicas),
        "unclean.leader.election.enable": "false",
        "retention.ms": "-1",
        "message.timestamp.type": "LogAppendTime",
    }
    assert wanted.items() <= live.items()


@pytest.mark.full
async def test_subscriptions_share_one_scheduler(settings: KafkaSettings, topic: str, name: str) -> None:
    shared = Shared(lambda: open_delay_queue(settings, name))
    async with shared.use() as first, shared.use() as other:
        assert first is other
        await postpone(first, delayed_retry(topic, "an hour", 3600))
        await wait_for_members(settings, name, 1)
    assert await count_members(settings, name) == 0
    async with shared.use() as later:
        assert later is not first
        await wait_for_members(settings, name, 1)


async def test_postponing_without_a_broker_raises_broker_unavailable(name: str) -> None:
    settings = read_settings(f"kafka://{CLOSED_ADDRESS}", {"request_timeout_seconds": 1})
    async with open_delay_queue(settings, f"not-{name}") as delays:
        with pytest.raises(BrokerUnavailable):
            await delays.postpone([delayed_retry("t", "x", 1)], deadline=time.monotonic() + 2)
        assert await delays.postpone([], deadline=0) == ()
