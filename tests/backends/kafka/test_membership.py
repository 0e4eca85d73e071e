"""Consumer group membership: joining, committing, rebalancing and leaving (C2, C8)."""

from __future__ import annotations

import asyncio
import itertools
import time
import uuid
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from datetime import timedelta
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.admin import NewPartitions, NewTopic
from aiokafka.conn import AIOKafkaConnection
from aiokafka.consumer.fetcher import Fetcher
from aiokafka.protocol.commit import OffsetFetchRequest
from aiokafka.structs import OffsetAndMetadata

from reliamq.runtime.tasks import background_tasks
from reliamq.spi import (
    Ack,
    BrokerUnavailable,
    Confirmation,
    Delivery,
    Durability,
    GroupSpec,
    Settlement,
    Subscription,
    TopicSpec,
)
from reliamq_kafka.backend import KafkaBackend
from reliamq_kafka.consuming import assignor, commits as commits_module
from reliamq_kafka.consuming.commits import OffsetCommitter
from reliamq_kafka.consuming.membership import Membership
from reliamq_kafka.publisher import open_publisher
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire import group_consumers
from reliamq_kafka.wire.admin import Admin, group_id, open_admin
from reliamq_kafka.wire.consumers import open_consumer
from reliamq_kafka.wire.private import coordinator
from reliamq_kafka.wire.progress import PartitionProgress, encode
from tests.backends.kafka.conftest import PARTITIONS, create_topic, delete_topic, log_of, message, wait_for_partitions
from tests.support.servers.kafka import KafkaCluster
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]
LEASE = timedelta(minutes=5)


@pytest.fixture
def backend(kafka: KafkaCluster, monkeypatch: pytest.MonkeyPatch) -> KafkaBackend:
    monkeypatch.setattr(group_consumers, "METADATA_MAX_AGE_SECONDS", 1)
    return KafkaBackend(kafka.url, kafka.options)


async def publish(settings: KafkaSettings, topic: str, count: int) -> None:
    async with open_publisher(settings) as publisher:
        messages = [message(topic, str(number), f"key {number}") for number in range(count)]
        outcomes = await publisher.send(messages, deadline=time.monotonic() + TIMEOUT_SECONDS)
    assert {type(outcome) for outcome in outcomes} == {Confirmation}


async def receive(subscription: Subscription, count: int) -> list[Delivery]:
    received: list[Delivery] = []
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while len(received) < count:
            received += await subscription.receive(count, max_bytes=10**6, wait=timedelta(seconds=5))
    return received


@pytest.mark.full
async def test_a_consumer_does_not_leave_while_its_commit_is_in_flight(
    backend: KafkaBackend, settings: KafkaSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C2: `receive` is not called meanwhile, as in a worker that is settling all its prefetched messages."""
    monkeypatch.setattr("reliamq.parts.presence.IDLE_SECONDS", 0.5)
    commit = AIOKafkaConsumer.commit

    async def slow_commit(self: AIOKafkaConsumer, offsets: Any = None) -> None:
        await asyncio.sleep(1.5)
        await commit(self, offsets)

    await publish(settings, topic, 10)
    subscription: Any
    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        deliveries = await receive(subscription, 10)
        assert all(subscription.may_start(delivery) for delivery in deliveries)
        monkeypatch.setattr(AIOKafkaConsumer, "commit", slow_commit)

        late = await subscription.settle([Ack(delivery) for delivery in deliveries])

        assert late == []
        assert not subscription._membership.rebalancing, "the consumer is leaving"


@pytest.mark.soak
async def test_a_leaderless_partition_blocks_no_other_and_resumes_with_its_leader(
    breakable_kafka: KafkaCluster, backend: KafkaBackend, settings: KafkaSettings
) -> None:
    """C1: the consumer joins while the partition has no leader."""
    topic = await create_topic(settings, each_on_one_broker=True)
    await publish(settings, topic, 30)
    lengths = [len(part) for part in await log_of(settings, topic)]
    breakable_kafka.brokers[0].kill()
    async with open_admin(settings) as admin:

        async def is_leaderless() -> bool:
            return 0 not in await admin.online_partitions(topic)

        await eventually(is_leaderless)
    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        others = await receive(subscription, sum(lengths[1:]))
        assert {delivery.position.partition("/")[0] for delivery in others} == {"1", "2"}
        assert await subscription.settle([Ack(delivery) for delivery in others]) == []

        breakable_kafka.brokers[0].start()
        late = await receive(subscription, lengths[0])
        assert {delivery.position.partition("/")[0] for delivery in late} == {"0"}
        assert await subscription.settle([Ack(delivery) for delivery in late]) == []


@pytest.fixture
async def lagging_coordinator(settings: KafkaSettings, topic: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Act like a new coordinator whose high watermark does not advance: only stable reads see later commits."""
    send = AIOKafkaConnection.send
    group = group_id(topic, "g")
    responses = []

    async def first_response(sending):
        responses.append(await sending)
        return responses[0]

    def send_with_lag(connection, request, expect_response=True):
        sending = send(connection, request, expect_response)
        if request.API_KEY == OffsetFetchRequest.API_KEY:
            fields = request.prepare(connection._versions).to_object()
            if fields["consumer_group"] == group and not fields.get("require_stable"):
                return first_response(sending)
        return sending

    monkeypatch.setattr(AIOKafkaConnection, "send", send_with_lag)
    async with open_admin(settings) as admin:
        await admin.commits(group, topic, range(PARTITIONS))


@pytest.mark.usefixtures("lagging_coordinator")
async def test_a_lagging_coordinator_is_not_mistaken_for_a_restore(backend, settings, topic, caplog):
    await publish(settings, topic, 10)
    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        *others, last = await receive(subscription, 10)
        await subscription.settle([Ack(delivery) for delivery in others])

        coordinator.coordinator_connection(subscription._membership.commits.consumer).close()
        await subscription.settle([Ack(last)])

    assert "changed while disconnected" not in caplog.text


@pytest.mark.full
@pytest.mark.usefixtures("lagging_coordinator")
async def test_the_next_consumer_repeats_no_message_behind_a_lagging_coordinator(backend, settings, topic):
    received = []
    for _ in range(2):
        await publish(settings, topic, 1)
        async with backend.subscription(topic, "g", lease=LEASE) as subscription:
            deliveries = await receive(subscription, 1)
            await subscription.settle([Ack(delivery) for delivery in deliveries])
        received += [delivery.message.id for delivery in deliveries]

    assert len(received) == len(set(received)) == 2


@pytest.mark.soak
async def test_failovers_of_leaders_and_coordinators_repeat_no_message_and_report_no_loss(
    breakable_kafka: KafkaCluster, settings: KafkaSettings, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    backend = KafkaBackend(breakable_kafka.url, {"session_timeout_seconds": 120})
    handled: list[str] = []

    async def consume(subscription: Subscription) -> None:
        settlements: list[Settlement] = []
        while True:
            with suppress(BrokerUnavailable):
                if not settlements:
                    deliveries = await subscription.receive(100, max_bytes=10**6, wait=timedelta(seconds=1))
                    handled.extend(delivery.message.id for delivery in deliveries)
                    settlements = [Ack(delivery) for delivery in deliveries]
                await subscription.settle(settlements)
                settlements = []

    async def publish_and_wait(total: int) -> None:
        await publish(settings, topic, 30)
        await eventually(lambda: len(set(handled)) >= total, 120)

    async with backend.subscription(topic, "g", lease=LEASE) as subscription, asyncio.TaskGroup() as tasks:
        consuming = tasks.create_task(consume(subscription))
        await publish_and_wait(30)
        for number, broker in enumerate(breakable_kafka.brokers, 2):
            await asyncio.to_thread(broker.kill)
            await asyncio.to_thread(breakable_kafka.start)
            await asyncio.to_thread(breakable_kafka.wait_until_healthy)
            await publish_and_wait(30 * number)
        consuming.cancel()

    assert len(handled) == len(set(handled))
    assert "has lost data" not in caplog.text
    assert "changed while disconnected" not in caplog.text


@pytest.mark.parametrize(
    ("offset", "progress"),
    [
        pytest.param(1, PartitionProgress(1, 50, 50, [1]), id="from a longer log"),
        pytest.param(1, PartitionProgress(2, 3, 3), id="for another offset, as after mirroring"),
    ],
)
async def test_inconsistent_commit_metadata_skips_no_message(
    backend: KafkaBackend, settings: KafkaSettings, topic: str, offset: int, progress: PartitionProgress
) -> None:
    """C1"""
    await publish(settings, topic, 30)
    async with open_consumer(settings, group_id(topic, "g")) as consumer:
        parts = [TopicPartition(topic, number) for number in range(PARTITIONS)]
        consumer.assign(parts)
        await consumer.commit(dict.fromkeys(parts, OffsetAndMetadata(offset, encode(progress))))
    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        received = await receive(subscription, 30 - PARTITIONS * offset)
    assert len({delivery.message.id for delivery in received}) == 30 - PARTITIONS * offset


@pytest.mark.full
async def test_messages_published_after_a_takeover_are_not_treated_as_redelivered(
    backend: KafkaBackend, settings: KafkaSettings, topic: str
) -> None:
    await publish(settings, topic, 30)
    crashed_owner = OffsetAndMetadata(0, encode(PartitionProgress(0, 0, limit=1000)))
    async with open_consumer(settings, group_id(topic, "g")) as consumer:
        parts = [TopicPartition(topic, number) for number in range(PARTITIONS)]
        consumer.assign(parts)
        await consumer.commit(dict.fromkeys(parts, crashed_owner))

    async def handle_all(subscription: Subscription) -> list[bool]:
        redelivered: list[bool] = []
        while len(redelivered) < 30:
            deliveries = await receive(subscription, 1)
            redelivered += [delivery.redelivered for delivery in deliveries]
            await subscription.settle([Ack(delivery) for delivery in deliveries])
        return redelivered

    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        assert all(await handle_all(subscription))

        await publish(settings, topic, 30)
        assert not any(await handle_all(subscription))


@pytest.mark.full
async def test_a_topic_recreated_under_an_idle_consumer_is_read_from_the_start_by_the_next_consumer(
    backend: KafkaBackend, settings: KafkaSettings, topic: str
) -> None:
    """C1: the final commit must have the offsets of the new log."""
    await publish(settings, topic, 30)
    subscription: Any
    async with backend.subscription(topic, "g", lease=LEASE) as subscription, open_admin(settings) as admin:
        await subscription.settle([Ack(delivery) for delivery in await receive(subscription, 30)])
        await delete_topic(admin, topic)
        await admin.create(NewTopic(topic, PARTITIONS, 3))
        await admin.wait_for_leaders(topic)
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while any(window.position for window in subscription._membership.windows.values()):
                await subscription.receive(1, max_bytes=1, wait=timedelta(seconds=0.2))

    await publish(settings, topic, 60)
    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        assert len(await receive(subscription, 60)) == 60


async def recreate(admin: Admin, topic: str) -> None:
    """Create a deleted topic again, after a pause in which clients can notice the deletion."""
    await wait_for_partitions(admin, topic, 0)
    await asyncio.sleep(1)
    await admin.create(NewTopic(topic, PARTITIONS, 3))
    await admin.wait_for_leaders(topic)


@pytest.mark.full
async def test_a_group_that_started_at_the_latest_offset_reads_all_of_a_recreated_topic(
    backend: KafkaBackend, settings: KafkaSettings, topic: str
) -> None:
    """C9: the group's initial offsets refer to the deleted log."""
    await publish(settings, topic, 30)
    async with backend.storage() as storage, open_admin(settings) as admin:
        await storage.declare([TopicSpec(topic, (GroupSpec("late", "latest"),), Durability.REPLICATED)])
        await admin._client.delete_topics([topic])
        await recreate(admin, topic)

    await publish(settings, topic, 90)
    async with backend.subscription(topic, "late", lease=LEASE) as subscription:
        assert len(await receive(subscription, 90)) == 90


@pytest.mark.full
async def test_a_running_consumer_reads_a_recreated_topic_from_the_start(
    backend: KafkaBackend, settings: KafkaSettings, topic: str
) -> None:
    """C1: aiokafka would retry the last commit until the new topic accepts it, which skips messages."""
    await publish(settings, topic, 30)
    async with backend.subscription(topic, "g", lease=LEASE) as subscription, open_admin(settings) as admin:
        await subscription.settle([Ack(delivery) for delivery in await receive(subscription, 30)])
        await admin._client.delete_topics([topic])
        recreating = asyncio.create_task(recreate(admin, topic))
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while not recreating.done():
                assert not await subscription.receive(1, max_bytes=1, wait=timedelta(seconds=0.2))
            await publish(settings, topic, 60)
            assert len(await receive(subscription, 60)) == 60


@pytest.mark.parametrize("lost_requests", [0, 1])
@pytest.mark.full
async def test_a_consumer_that_stops_during_a_rebalance_does_not_wait_for_it(
    backend: KafkaBackend,
    settings: KafkaSettings,
    topic: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    lost_requests: int,
) -> None:
    """C8: otherwise it would be assigned partitions, and keep them until its session expires."""
    requests = itertools.count(1)

    async def leave_group(consumer: AIOKafkaConsumer) -> None:
        if next(requests) <= lost_requests:
            raise TimeoutError
        await coordinator.leave_group(consumer)

    monkeypatch.setattr(group_consumers, "leave_group", leave_group)
    monkeypatch.setattr(assignor, "_claims_of", lambda members: {})  # as with a released version in the group
    monkeypatch.setattr("reliamq.parts.closing.CLOSE_SECONDS", 15.0)  # the rebalance waits for 24 s
    await publish(settings, topic, 60)
    async with backend.subscription(topic, "g", lease=LEASE) as slow, AsyncExitStack() as stack:
        (running, *_) = await receive(slow, 60)
        assert slow.may_start(running)
        stopping = await stack.enter_async_context(backend.subscription(topic, "g", lease=LEASE))
        await stopping.receive(1, max_bytes=1, wait=timedelta(seconds=0.2))
        await eventually(lambda: slow._membership.rebalancing)  # the group now waits for the running handler
        await stack.aclose()
    assert "has not closed" not in caplog.text


@pytest.mark.full
async def test_a_consumer_that_lost_its_partitions_resumes_when_the_topic_is_recreated(
    backend: KafkaBackend, settings: KafkaSettings, topic: str
) -> None:
    """C1: by default, aiokafka refreshes its metadata only every five minutes."""
    subscription: Any
    async with backend.subscription(topic, "g", lease=LEASE) as subscription, open_admin(settings) as admin:
        await publish(settings, topic, 3)
        await subscription.settle([Ack(delivery) for delivery in await receive(subscription, 3)])
        await admin._client.delete_topics([topic])
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while subscription._membership.windows:
                await subscription.receive(1, max_bytes=1, wait=timedelta(seconds=0.2))
        await recreate(admin, topic)
        await publish(settings, topic, 9)

        assert len(await receive(subscription, 9)) == 9


@pytest.mark.full
async def test_a_consumer_commits_its_initial_offsets(backend: KafkaBackend, settings: KafkaSettings) -> None:
    """S2: otherwise the audit would report an added partition until it gets a message."""
    topic = await create_topic(settings, group=None)
    async with backend.subscription(topic, "g", lease=LEASE) as subscription, open_admin(settings) as admin:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while await admin.committed(group_id(topic, "g"), topic, [0, 1, 2]) != {0: 0, 1: 0, 2: 0}:
                assert not await subscription.receive(1, max_bytes=1, wait=timedelta(seconds=0.2))


@pytest.mark.full
async def test_a_running_consumer_reads_added_partitions(
    backend: KafkaBackend, settings: KafkaSettings, topic: str
) -> None:
    """C9: by default, aiokafka refreshes its metadata only every five minutes."""
    await publish(settings, topic, 3)
    async with backend.subscription(topic, "g", lease=LEASE) as subscription, open_admin(settings) as admin:
        await subscription.settle([Ack(delivery) for delivery in await receive(subscription, 3)])
        await admin._client.create_partitions({topic: NewPartitions(PARTITIONS + 9)})
        await wait_for_partitions(admin, topic, PARTITIONS + 9)
        async with AIOKafkaProducer(bootstrap_servers=list(settings.servers)) as producer:
            await producer.send_and_wait(topic, b"x", partition=PARTITIONS + 8)

        (delivery,) = await receive(subscription, 1)
        assert delivery.position == f"{PARTITIONS + 8}/0"


@pytest.mark.full
async def test_commit_metadata_is_shortened_if_the_broker_has_a_lower_limit(
    backend: KafkaBackend, settings: KafkaSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C1: the limit is offset.metadata.max.bytes, which is 4096 by default."""
    monkeypatch.setattr(commits_module, "MAX_CHARACTERS", 3 * 4096)
    monkeypatch.setattr(commits_module, "encode", lambda progress, longest: "x" * longest)
    await publish(settings, topic, 1)
    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        received = await receive_with_retries(subscription)
        assert await settle_with_retries(subscription, [Ack(delivery) for delivery in received]) == []


async def receive_with_retries(subscription: Subscription) -> Sequence[Delivery]:
    """Retry during an outage, as a worker does."""
    while True:
        with suppress(BrokerUnavailable):
            return await receive(subscription, 1)


async def settle_with_retries(subscription: Subscription, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
    """Retry during an outage, as a worker does."""
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while True:
            with suppress(BrokerUnavailable):
                return await subscription.settle(settlements)


@pytest.mark.soak
async def test_a_consumer_can_commit_hundreds_of_partitions(
    backend: KafkaBackend, settings: KafkaSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C1: one commit of over a megabyte is refused."""
    topic = f"test-{uuid.uuid4()}"
    count = 300
    monkeypatch.setattr(commits_module, "encode", lambda progress, longest: "x" * longest)
    async with open_admin(settings) as admin:
        await admin.create(NewTopic(topic, count, 1))
        await admin.wait_for_leaders(topic)
        async with backend.subscription(topic, "g", lease=LEASE) as subscription, asyncio.timeout(TIMEOUT_SECONDS):
            while len(await admin.committed(group_id(topic, "g"), topic, range(count))) < count:
                await subscription.receive(1, max_bytes=1, wait=timedelta(seconds=0.2))


async def test_a_consumer_fetches_again_if_a_fetch_ends_just_after_a_seek(
    backend: KafkaBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C17: aiokafka would wait for its timer, because it still counts that fetch as running."""
    fetch = Fetcher._proc_fetch_request
    ended = []

    async def end_after_seek(fetcher: Fetcher, assignment: Any, broker: int, request: Any) -> bool:
        has_records = await fetch(fetcher, assignment, broker, request)
        for part in assignment.tps:
            fetcher.seek_to(part, assignment.state_value(part).position)
        await asyncio.sleep(0)
        ended.append(broker)
        return has_records

    topic = f"topic-{uuid.uuid4().hex}"
    async with backend.storage() as storage:
        await storage.declare([TopicSpec(topic, (GroupSpec("g"),), partitions=1)])

    monkeypatch.setattr(group_consumers, "FETCHER_TIMER_SECONDS", 3600)
    monkeypatch.setattr(Fetcher, "_proc_fetch_request", end_after_seek)
    async with backend.subscription(topic, "g", lease=LEASE) as consumer, background_tasks(receive(consumer, 1)):
        await eventually(lambda: len(ended) >= 4)


@pytest.mark.full
async def test_a_consumer_rejoins_after_its_fetch_task_has_failed(
    backend: KafkaBackend, settings: KafkaSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C1: an unexpected error ends aiokafka's fetch task silently."""
    fetch = Fetcher._proc_fetch_request

    async def fail_once(fetcher: Fetcher, assignment: object, broker: int, request: Any) -> bool:
        if topic not in dict(request.topics):
            return await fetch(fetcher, assignment, broker, request)
        monkeypatch.setattr(Fetcher, "_proc_fetch_request", fetch)
        raise RuntimeError("a connection that uvloop closed")

    await publish(settings, topic, 9)
    monkeypatch.setattr(Fetcher, "_proc_fetch_request", fail_once)
    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        with pytest.raises(BrokerUnavailable):  # raised once
            await receive(subscription, 9)
        assert len(await receive(subscription, 9)) == 9


@pytest.mark.full
async def test_a_delivery_can_be_settled_twice_in_one_call(
    backend: KafkaBackend, settings: KafkaSettings, topic: str
) -> None:
    """C12"""
    await publish(settings, topic, 1)
    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        (delivery,) = await receive(subscription, 1)

        assert await subscription.settle([Ack(delivery), Ack(delivery)]) == []


@pytest.mark.full
async def test_a_consumer_that_is_stopped_right_after_its_rebalance_commit_exits(
    backend: KafkaBackend, settings: KafkaSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C8: its final commit must not wait for the interrupted rebalance to allow commits again."""
    monkeypatch.setattr(assignor, "_claims_of", lambda members: {})  # as with a released version in the group
    tasks_by_membership: dict[Membership, asyncio.Task[Any]] = {}
    write = OffsetCommitter._write
    stay = Membership.stay
    stopped = False

    async def record_task(self: Membership) -> None:
        task = asyncio.current_task()
        assert task is not None
        tasks_by_membership[self] = task
        await stay(self)

    async def write_then_stop(self: OffsetCommitter) -> None:
        nonlocal stopped
        await write(self)
        if self is membership.commits and membership.rebalancing and not stopped:
            stopped = membership.stopping = True
            tasks_by_membership[membership].cancel()
            await asyncio.sleep(0)  # shutdown starts in the loop iteration in which the commit completes

    monkeypatch.setattr(Membership, "stay", record_task)
    async with AsyncExitStack() as first:
        subscription: Any = await first.enter_async_context(backend.subscription(topic, "g", lease=LEASE))
        membership: Membership = subscription._membership
        await publish(settings, topic, 1)
        await subscription.settle([Ack(delivery) for delivery in await receive(subscription, 1)])
        monkeypatch.setattr(OffsetCommitter, "_write", write_then_stop)

        async with backend.subscription(topic, "g", lease=LEASE) as other:
            receiving = asyncio.create_task(other.receive(1, max_bytes=1000, wait=timedelta(seconds=30)))
            done, _ = await asyncio.wait({tasks_by_membership[membership]}, timeout=TIMEOUT_SECONDS)
            membership.commits.allowed.set()  # keeps a failing test from hanging
            receiving.cancel()

    assert stopped
    assert done, "the consumer is still waiting for its final commit"
