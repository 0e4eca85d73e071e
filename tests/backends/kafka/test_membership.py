"""A member's place in its group: what must not have it leave too early, or stay for ever (C2, C8)."""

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
from aiokafka.structs import OffsetAndMetadata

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
from reliamq_kafka.consuming import commits as commits_module
from reliamq_kafka.consuming.commits import OffsetCommitter
from reliamq_kafka.consuming.membership import Membership
from reliamq_kafka.publisher import open_publisher
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire import group_consumers, private
from reliamq_kafka.wire.admin import Admin, group_id, open_admin
from reliamq_kafka.wire.consumers import open_consumer
from reliamq_kafka.wire.progress import Progress, encode
from tests.backends.kafka.conftest import PARTITIONS, create_topic, log_of, message
from tests.support.servers.kafka import KafkaCluster

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]
LEASE = timedelta(seconds=30)


@pytest.fixture
def backend(kafka: KafkaCluster, monkeypatch: pytest.MonkeyPatch) -> KafkaBackend:
    monkeypatch.setattr(group_consumers, "METADATA_MAX_AGE_SECONDS", 1)
    return KafkaBackend(kafka.url, {"request_timeout_seconds": 5})


async def publish(settings: KafkaSettings, topic: str, count: int) -> None:
    async with open_publisher(settings) as publisher:
        messages = [message(topic, str(number), f"key {number}") for number in range(count)]
        outcomes = await publisher.send(messages, deadline=time.monotonic() + 20)
    assert {type(one) for one in outcomes} == {Confirmation}


async def receive(subscription: Subscription, count: int) -> list[Delivery]:
    received: list[Delivery] = []
    async with asyncio.timeout(40):
        while len(received) < count:
            received += await subscription.receive(count, max_bytes=10**6, wait=timedelta(seconds=5))
    return received


async def test_a_member_does_not_leave_while_its_commit_is_not_answered(
    backend: KafkaBackend, settings: KafkaSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C2: nobody receives meanwhile, as when all that a worker may hold is being settled."""
    monkeypatch.setattr("reliamq.parts.presence.IDLE_SECONDS", 0.5)
    commit = AIOKafkaConsumer.commit

    async def answered_late(self: AIOKafkaConsumer, offsets: Any = None) -> None:
        await asyncio.sleep(1.5)
        await commit(self, offsets)

    await publish(settings, topic, 10)
    subscription: Any
    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        deliveries = await receive(subscription, 10)
        assert all(subscription.may_start(delivery) for delivery in deliveries)
        monkeypatch.setattr(AIOKafkaConsumer, "commit", answered_late)

        late = await subscription.settle([Ack(delivery) for delivery in deliveries])

        assert late == []
        assert not subscription._membership.rebalancing, "it leaves"


@pytest.mark.soak
async def test_a_partition_without_a_leader_holds_up_no_other_and_is_there_when_it_has_one(
    breakable_kafka: KafkaCluster, backend: KafkaBackend, settings: KafkaSettings
) -> None:
    """C1: whoever joined while a partition had none got nothing, and left again."""
    topic = await create_topic(settings, each_on_one_broker=True)
    await publish(settings, topic, 30)
    lengths = [len(part) for part in await log_of(settings, topic)]
    breakable_kafka.brokers[0].kill()
    async with open_admin(settings) as admin, asyncio.timeout(40):
        while (await admin.partitions(topic) or [])[0].leader >= 0:
            await asyncio.sleep(0.2)
    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        others = await receive(subscription, sum(lengths[1:]))
        assert {delivery.position.partition("/")[0] for delivery in others} == {"1", "2"}
        assert await subscription.settle([Ack(one) for one in others]) == []

        breakable_kafka.brokers[0].start()
        late = await receive(subscription, lengths[0])
        assert {delivery.position.partition("/")[0] for delivery in late} == {"0"}
        assert await subscription.settle([Ack(one) for one in late]) == []


async def test_a_stale_first_answer_of_a_new_coordinator_is_not_taken_for_a_restore(
    kafka, settings, topic, monkeypatch, caplog
):
    read_commits = Admin.commits
    group = group_id(topic, "g")
    async with open_admin(settings) as admin:
        stale_answers = [await admin.commits(group, topic, range(PARTITIONS))]

    async def stale_at_first(admin, name, *arguments):
        if name == group and stale_answers:
            return stale_answers.pop()
        return await read_commits(admin, name, *arguments)

    await publish(settings, topic, 10)
    async with KafkaBackend(kafka.url).subscription(topic, "g", lease=LEASE) as subscription:
        *others, last = await receive(subscription, 10)
        await subscription.settle([Ack(delivery) for delivery in others])

        monkeypatch.setattr(Admin, "commits", stale_at_first)
        private.coordinator_connection(subscription._membership.commits.consumer).close()
        await subscription.settle([Ack(last)])

    assert not stale_answers
    assert "changed while disconnected" not in caplog.text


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
        async with asyncio.timeout(120):
            while len(set(handled)) < total:
                await asyncio.sleep(0.1)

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
    ("offset", "said"),
    [
        pytest.param(1, Progress(1, 50, 50, [1]), id="of a log that was longer"),
        pytest.param(1, Progress(2, 3, 3), id="for another offset, as by a mirror of the cluster"),
    ],
)
async def test_a_position_that_says_more_than_is_true_skips_nothing(
    backend: KafkaBackend, settings: KafkaSettings, topic: str, offset: int, said: Progress
) -> None:
    """C1"""
    await publish(settings, topic, 30)
    async with open_consumer(settings, group_id(topic, "g")) as consumer:
        parts = [TopicPartition(topic, number) for number in range(PARTITIONS)]
        consumer.assign(parts)
        await consumer.commit(dict.fromkeys(parts, OffsetAndMetadata(offset, encode(said))))
    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        received = await receive(subscription, 30 - PARTITIONS * offset)
    assert len({delivery.message.id for delivery in received}) == 30 - PARTITIONS * offset


async def test_messages_published_after_a_takeover_are_not_treated_as_redelivered(
    backend: KafkaBackend, settings: KafkaSettings, topic: str
) -> None:
    await publish(settings, topic, 30)
    crashed_owner = OffsetAndMetadata(0, encode(Progress(0, 0, limit=1000)))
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


async def test_a_topic_that_is_made_anew_under_an_idle_worker_is_read_from_its_beginning_by_the_next(
    backend: KafkaBackend, settings: KafkaSettings, topic: str
) -> None:
    """C1: what the worker commits at its end is where the new log stands, and not where the old one did."""
    await publish(settings, topic, 30)
    subscription: Any
    async with backend.subscription(topic, "g", lease=LEASE) as subscription, open_admin(settings) as admin:
        await subscription.settle([Ack(delivery) for delivery in await receive(subscription, 30)])
        await admin._client.delete_topics([topic])
        async with asyncio.timeout(60):
            while await admin.partitions(topic) is not None:
                await asyncio.sleep(0.1)
            await admin.create(NewTopic(topic, PARTITIONS, 3))
            await admin.wait_for_leaders(topic)
            while any(window.position for window in subscription._membership.windows.values()):
                await subscription.receive(1, max_bytes=1, wait=timedelta(seconds=0.2))

    await publish(settings, topic, 60)
    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        assert len(await receive(subscription, 60)) == 60


async def make_anew(admin: Admin, topic: str) -> None:
    """A moment after it is gone."""
    while await admin.partitions(topic) is not None:
        await asyncio.sleep(0.1)
    await asyncio.sleep(1)
    await admin.create(NewTopic(topic, PARTITIONS, 3))
    await admin.wait_for_leaders(topic)


async def test_a_group_that_began_with_new_messages_gets_all_of_a_topic_that_is_made_anew(
    backend: KafkaBackend, settings: KafkaSettings, topic: str
) -> None:
    """C9: where it began is an offset of a log that is gone."""
    await publish(settings, topic, 30)
    async with backend.storage() as storage, open_admin(settings) as admin:
        await storage.declare([TopicSpec(topic, (GroupSpec("late", "latest"),), Durability.REPLICATED)])
        await admin._client.delete_topics([topic])
        await make_anew(admin, topic)

    await publish(settings, topic, 90)
    async with backend.subscription(topic, "late", lease=LEASE) as subscription:
        assert len(await receive(subscription, 90)) == 90


async def test_a_worker_whose_topic_is_made_anew_goes_on_soon_from_its_beginning(
    backend: KafkaBackend, settings: KafkaSettings, topic: str
) -> None:
    """C1: the client repeated the last commit until the next topic took it, whose first messages it would skip."""
    await publish(settings, topic, 30)
    async with backend.subscription(topic, "g", lease=LEASE) as subscription, open_admin(settings) as admin:
        await subscription.settle([Ack(delivery) for delivery in await receive(subscription, 30)])
        await admin._client.delete_topics([topic])
        remaking = asyncio.create_task(make_anew(admin, topic))
        async with asyncio.timeout(20):
            while not remaking.done():
                assert not await subscription.receive(1, max_bytes=1, wait=timedelta(seconds=0.2))
            await publish(settings, topic, 60)
            assert len(await receive(subscription, 60)) == 60


@pytest.mark.parametrize("lost_requests", [0, 1])
async def test_a_member_that_stops_while_the_group_waits_for_another_leaves_at_once(
    backend: KafkaBackend,
    settings: KafkaSettings,
    topic: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    lost_requests: int,
) -> None:
    """C8: it stayed in the group as a ghost, with partitions, until its session ended."""
    requests = itertools.count(1)

    async def leave_group(consumer: AIOKafkaConsumer) -> None:
        if next(requests) <= lost_requests:
            raise TimeoutError
        await private.leave_group(consumer)

    monkeypatch.setattr(group_consumers, "leave_group", leave_group)
    monkeypatch.setattr("reliamq.parts.closing.CLOSE_SECONDS", 15.0)  # the rebalance waits for 24 s
    await publish(settings, topic, 60)
    async with backend.subscription(topic, "g", lease=LEASE) as slow, AsyncExitStack() as stack:
        (running, *_) = await receive(slow, 60)
        assert slow.may_start(running)
        stopping = await stack.enter_async_context(backend.subscription(topic, "g", lease=LEASE))
        asking = asyncio.create_task(stopping.receive(1, max_bytes=1, wait=timedelta(seconds=3)))
        await asking  # it has asked to join, and the group waits for the handler of the other member
        await stack.aclose()
    assert "has not closed" not in caplog.text


async def test_a_topic_that_was_away_is_received_from_soon_after_it_is_back(
    backend: KafkaBackend, settings: KafkaSettings, topic: str
) -> None:
    """C1: the client itself looks every five minutes."""
    subscription: Any
    async with backend.subscription(topic, "g", lease=LEASE) as subscription, open_admin(settings) as admin:
        await publish(settings, topic, 3)
        await subscription.settle([Ack(delivery) for delivery in await receive(subscription, 3)])
        await admin._client.delete_topics([topic])
        async with asyncio.timeout(60):
            while subscription._membership.windows:
                await subscription.receive(1, max_bytes=1, wait=timedelta(seconds=0.2))
        await make_anew(admin, topic)
        await publish(settings, topic, 9)

        assert len(await receive(subscription, 9)) == 9


async def test_where_a_member_begins_is_written_down(backend: KafkaBackend, settings: KafkaSettings) -> None:
    """S2: partitions that were added have no offset; an audit would say so until a message comes."""
    topic = await create_topic(settings, group=None)
    async with backend.subscription(topic, "g", lease=LEASE) as subscription, open_admin(settings) as admin:
        async with asyncio.timeout(20):
            while await admin.committed(group_id(topic, "g"), topic, [0, 1, 2]) != {0: 0, 1: 0, 2: 0}:
                assert not await subscription.receive(1, max_bytes=1, wait=timedelta(seconds=0.2))


async def test_partitions_that_are_added_are_read_soon(
    backend: KafkaBackend, settings: KafkaSettings, topic: str
) -> None:
    """C9: the client itself looks every five minutes."""
    await publish(settings, topic, 3)
    async with backend.subscription(topic, "g", lease=LEASE) as subscription, open_admin(settings) as admin:
        await subscription.settle([Ack(delivery) for delivery in await receive(subscription, 3)])
        await admin._client.create_partitions({topic: NewPartitions(PARTITIONS + 9)})
        async with AIOKafkaProducer(bootstrap_servers=list(settings.servers), metadata_max_age_ms=200) as producer:
            while len(await producer.partitions_for(topic)) == PARTITIONS:
                await asyncio.sleep(0.1)
            await producer.send_and_wait(topic, b"x", partition=PARTITIONS + 8)

        (delivery,) = await receive(subscription, 1)
        assert delivery.position == f"{PARTITIONS + 8}/0"


async def test_where_brokers_keep_shorter_notes_settling_goes_on_with_fewer_attempts(
    backend: KafkaBackend, settings: KafkaSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C1: offset.metadata.max.bytes, which is 4096 unless somebody changed it."""
    monkeypatch.setattr(commits_module, "MAX_CHARACTERS", 3 * 4096)
    monkeypatch.setattr(commits_module, "encode", lambda progress, longest: "x" * longest)
    await publish(settings, topic, 1)
    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        received = await receive_in_spite_of_errors(subscription)
        assert await settle_in_spite_of_errors(subscription, [Ack(delivery) for delivery in received]) == []


async def receive_in_spite_of_errors(subscription: Subscription) -> Sequence[Delivery]:
    """As the core does."""
    while True:
        with suppress(BrokerUnavailable):
            return await receive(subscription, 1)


async def settle_in_spite_of_errors(
    subscription: Subscription, settlements: Sequence[Settlement]
) -> Sequence[Settlement]:
    """As the core does."""
    async with asyncio.timeout(20):
        while True:
            with suppress(BrokerUnavailable):
                return await subscription.settle(settlements)


@pytest.mark.soak
async def test_a_member_of_hundreds_of_partitions_can_commit_them_all(
    backend: KafkaBackend, settings: KafkaSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C1: one commit of over a megabyte is refused."""
    topic, count = f"test-{uuid.uuid4()}", 300
    monkeypatch.setattr(commits_module, "encode", lambda progress, longest: "x" * longest)
    async with open_admin(settings) as admin:
        await admin.create(NewTopic(topic, count, 1))
        await admin.wait_for_leaders(topic)
        async with backend.subscription(topic, "g", lease=LEASE) as subscription, asyncio.timeout(60):
            while len(await admin.committed(group_id(topic, "g"), topic, range(count))) < count:
                await subscription.receive(1, max_bytes=1, wait=timedelta(seconds=0.2))


async def test_a_member_whose_client_has_stopped_to_fetch_joins_again(
    backend: KafkaBackend, settings: KafkaSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C1: the client dies of what it does not expect, and tells nobody."""
    fetch = private._FETCH

    async def die(*_: object) -> bool:
        monkeypatch.setattr(private, "_FETCH", fetch)
        raise RuntimeError("a connection that uvloop closed")

    await publish(settings, topic, 9)
    monkeypatch.setattr(private, "_FETCH", die)
    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        with pytest.raises(BrokerUnavailable):  # said once
            await receive(subscription, 9)
        assert len(await receive(subscription, 9)) == 9


async def test_a_delivery_that_is_settled_twice_in_one_call_is_settled(
    backend: KafkaBackend, settings: KafkaSettings, topic: str
) -> None:
    """C12"""
    await publish(settings, topic, 1)
    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        (delivery,) = await receive(subscription, 1)

        assert await subscription.settle([Ack(delivery), Ack(delivery)]) == []


async def test_a_member_that_is_stopped_just_when_it_has_handed_over_ends(
    backend: KafkaBackend, settings: KafkaSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C8: its last commit waited for a permission that nobody gave any more."""
    staying: dict[Membership, asyncio.Task[Any]] = {}
    write, stay = OffsetCommitter._write, Membership.stay
    stopped = False

    async def stay_noted(self: Membership) -> None:
        task = asyncio.current_task()
        assert task is not None
        staying[self] = task
        await stay(self)

    async def stop_then(self: OffsetCommitter) -> None:
        nonlocal stopped
        await write(self)
        if self is membership.commits and membership.rebalancing and not stopped:
            stopped = membership.stopping = True
            staying[membership].cancel()
            await asyncio.sleep(0)  # its end begins in the turn in which the hand-over hears of its commit

    monkeypatch.setattr(Membership, "stay", stay_noted)
    async with AsyncExitStack() as first:
        subscription: Any = await first.enter_async_context(backend.subscription(topic, "g", lease=LEASE))
        membership: Membership = subscription._membership
        await subscription.receive(1, max_bytes=1000, wait=timedelta(seconds=3))
        monkeypatch.setattr(OffsetCommitter, "_write", stop_then)

        async with backend.subscription(topic, "g", lease=LEASE) as other:
            asking = asyncio.create_task(other.receive(1, max_bytes=1000, wait=timedelta(seconds=30)))
            done, _ = await asyncio.wait({staying[membership]}, timeout=20)
            membership.commits.allowed.set()  # else this test would not end either
            asking.cancel()

    assert stopped
    assert done, "it still waits for its last commit"
