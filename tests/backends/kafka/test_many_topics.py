"""The subscriptions of a worker share its fetches, its memory and its part of the work."""

from __future__ import annotations

import asyncio
import time
import uuid
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta

import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.conn import AIOKafkaConnection

from reliamq import Reliamq, Settings
from reliamq.runtime import read_ahead
from reliamq.runtime.tasks import background_tasks
from reliamq.spi import Ack, Durability, GroupSpec, Retry, TopicSpec
from reliamq_kafka.backend import KafkaBackend
from reliamq_kafka.wire.private.consumer import Consumer
from reliamq_kafka.wire.shared_fetch import SharedFetch
from tests.backends.kafka.conftest import message
from tests.backends.kafka.test_membership import LEASE, publish, receive
from tests.support.broker_app import Order
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka"), pytest.mark.usefixtures("kafka_connections_closed")]


async def declare(backend, count, *, partitions=1, groups=("g",)):
    specs = [
        TopicSpec(f"many-{uuid.uuid4()}", tuple(map(GroupSpec, groups)), Durability.DEVELOPMENT, partitions=partitions)
        for _ in range(count)
    ]
    async with backend.storage() as storage:
        await storage.declare(specs)
    return specs


@asynccontextmanager
async def consuming(backend, specs):
    """Acknowledge the messages of all groups, and yield the list of deliveries."""
    handled = []

    async def consume(subscription):
        while True:
            deliveries = await subscription.receive(100, max_bytes=10**6, wait=timedelta(minutes=1))
            await subscription.settle([Ack(delivery) for delivery in deliveries])
            handled.extend(deliveries)

    async with AsyncExitStack() as stack:
        subscriptions = [
            await stack.enter_async_context(backend.subscription(spec.name, group.name, lease=LEASE))
            for spec in specs
            for group in spec.groups
        ]
        async with background_tasks(*map(consume, subscriptions), name="consuming"):
            yield handled


async def wait_for_owners(backend, specs, workers):
    """Wait until each partition has exactly one owner among this many workers."""
    async with backend.status() as status:

        async def is_stable():
            return all(
                len(group.members) == workers
                and sorted(number for member in group.members for number in member.shares)
                == list(range(spec.partitions))
                for spec, group in zip(specs, await status.read(specs), strict=True)
            )

        await eventually(is_stable)


@pytest.fixture
def backend(kafka):
    return KafkaBackend(kafka.url, kafka.options)


@pytest.fixture
def sent(monkeypatch):
    """The name and the connection of each request."""
    send = AIOKafkaConnection.send
    requests = []

    def record(connection, request, expect_response=True):
        requests.append((type(request).__name__, connection))
        return send(connection, request, expect_response)

    monkeypatch.setattr(AIOKafkaConnection, "send", record)
    return requests


# --- restarts ---------------------------------------------------------------------------------------------------------


async def test_declaring_and_auditing_unchanged_topics_writes_nothing_and_shares_requests(kafka, backend, sent):
    specs = await declare(backend, 12)
    sent.clear()

    async with KafkaBackend(kafka.url, kafka.options).storage() as storage:
        await storage.declare(specs)
        await storage.audit(specs)

    counts = Counter(name for name, _ in sent)
    assert counts.keys().isdisjoint({"CreateTopicsRequest", "ProduceRequest", "_LongRetentionCommit"})
    assert counts["DescribeConfigsRequest"] < len(specs)
    assert counts["FindCoordinatorRequest"] == len(specs)


async def test_the_steps_of_a_startup_share_one_admin_client(kafka, monkeypatch):
    start = AIOKafkaAdminClient.start
    clients = []

    async def record(client):
        clients.append(client)
        await start(client)

    monkeypatch.setattr(AIOKafkaAdminClient, "start", record)
    app = Reliamq(Settings(broker=kafka.url, durability="development", backends={"kafka": kafka.options}))
    app.topic(f"many-{uuid.uuid4()}", Order)

    async with app:
        assert len(clients) == 1


# --- quiet topics -----------------------------------------------------------------------------------------------------


@pytest.fixture
def disconnected(monkeypatch):
    """The consumers that have closed their own connection, which they do as soon as the shared fetch takes over."""
    monkeypatch.setattr("reliamq_kafka.consuming.quiet.QUIET_SECONDS", 0)
    monkeypatch.setattr("reliamq_kafka.consuming.quiet.DISCONNECT_SECONDS", 0)
    disconnect = Consumer.disconnect
    consumers = set()

    def record(consumer, broker):
        consumers.add(consumer)
        disconnect(consumer, broker)

    monkeypatch.setattr(Consumer, "disconnect", record)
    return consumers


async def test_quiet_subscriptions_share_a_fetch_that_delivers_their_messages(backend, disconnected, monkeypatch):
    specs = await declare(backend, 2, groups=("g", "h"))

    async def never_respond(*_):
        await asyncio.Event().wait()

    resumed = []
    resuming = SharedFetch.resuming
    monkeypatch.setattr(SharedFetch, "resuming", lambda fetch, watch: resumed.append(watch) or resuming(fetch, watch))

    async with consuming(backend, specs) as handled:
        await eventually(lambda: len(disconnected) == 4)
        monkeypatch.setattr(Consumer, "send_fetch", never_respond)
        monkeypatch.setattr("reliamq_kafka.wire.shared_fetch.RESUME_SECONDS", 3600)

        for expected in (4, 8, 12):
            for spec in specs:
                await publish(backend.settings, spec.name, 1)
            await eventually(lambda expected=expected: len(handled) == expected)
            await eventually(lambda: len(resumed) >= len(handled))


@pytest.mark.full
@pytest.mark.parametrize("fault", ["lost connection", "gaps", "no session", "evicted session"])
async def test_quiet_subscriptions_survive_faults_of_the_shared_fetch(backend, disconnected, sent, monkeypatch, fault):
    send = AIOKafkaConnection.send

    def change_session(connection, request, expect_response=True):
        if type(request).__name__ == "_SessionFetch":
            fields = request.prepare(connection._versions)
            if fault == "no session":
                fields.session_epoch = -1
            elif fault == "evicted session" and fields.session_epoch == 2:
                fields.session_id ^= 1
        return send(connection, request, expect_response)

    monkeypatch.setattr(AIOKafkaConnection, "send", change_session)
    if fault == "gaps":
        monkeypatch.setattr("reliamq_kafka.wire.shared_fetch.MAX_RESPONSE_SECONDS", 0)
    specs = await declare(backend, 2)

    async with consuming(backend, specs) as handled:
        for total in (2, 4, 6):
            await eventually(lambda: len(disconnected) == 2)
            disconnected.clear()
            for name, connection in sent:
                if fault == "lost connection" and name == "_SessionFetch":
                    connection.close()

            for spec in specs:
                await publish(backend.settings, spec.name, 1)
            await eventually(lambda total=total: len(handled) == total)

    assert len({delivery.message.id for delivery in handled}) == 6


@pytest.mark.full
async def test_a_quiet_log_is_checked_for_truncation_after_a_gap(backend, disconnected, monkeypatch):
    specs = await declare(backend, 1)
    await publish(backend.settings, specs[0].name, 1)
    checked = []

    async def record_check(admin, log, anchor):
        checked.append(anchor.offset)
        return False

    async with consuming(backend, specs) as handled:
        await eventually(lambda: handled and disconnected)
        monkeypatch.setattr("reliamq_kafka.wire.truncation.has_lost", record_check)
        monkeypatch.setattr("reliamq_kafka.wire.shared_fetch.MAX_RESPONSE_SECONDS", 0)

        await eventually(lambda: 0 in checked)


# --- memory -----------------------------------------------------------------------------------------------------------


@pytest.mark.full
@pytest.mark.parametrize("compression", ["none", "zstd"])
async def test_backlogs_stay_within_the_budget_and_all_drain_in_order(kafka, monkeypatch, compression):
    """C10"""
    monkeypatch.setattr(read_ahead, "BUFFER_BYTES", 2**20)
    backend = KafkaBackend(kafka.url, {**kafka.options, "compression": compression})
    specs = await declare(backend, 3, partitions=2)
    messages = {spec.name: [message(spec.name, "x" * 100_000, str(key % 4)) for key in range(80)] for spec in specs}
    async with backend.publisher() as publisher:
        for batch in messages.values():
            await publisher.send(batch, deadline=time.monotonic() + TIMEOUT_SECONDS)

    async def drain(topic):
        received = []
        async with backend.subscription(topic, "g", lease=LEASE) as subscription:
            for _ in messages[topic]:
                (delivery,) = await receive(subscription, 1)
                await subscription.settle([Ack(delivery)])
                received.append(delivery.message)
                assert sum(window.buffered_bytes for window in subscription._membership.windows.values()) < 3 * 2**20
        assert ids_by_key(received) == ids_by_key(messages[topic])

    async with asyncio.TaskGroup() as tasks:
        for topic in messages:
            tasks.create_task(drain(topic))


def ids_by_key(messages):
    return [each.id for each in sorted(messages, key=lambda each: each.key)]


async def test_retries_that_fill_the_budget_do_not_block_another_partition(backend, monkeypatch):
    """C10"""
    monkeypatch.setattr(read_ahead, "BUFFER_BYTES", 10_000)
    (spec,) = await declare(backend, 1, partitions=2)

    async with (
        AIOKafkaProducer(**backend.settings.connection(), linger_ms=20) as producer,
        backend.subscription(spec.name, "g", lease=LEASE) as subscription,
    ):
        await producer.send_and_wait(spec.name, bytes(100_000), b"key", partition=0)
        (blocked,) = await receive(subscription, 1)
        await subscription.settle([Retry(blocked, timedelta(hours=1), keep_order=True)])

        for _ in range(10):
            await producer.send(spec.name, bytes(3000), partition=1)
        positions = [delivery.position for delivery in await receive(subscription, 10)]

    assert positions == [f"1/{offset}" for offset in range(10)]


# --- balance and requests ---------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_topics_with_one_partition_spread_over_workers_that_start_one_by_one(kafka, backend):
    specs = await declare(backend, 6)
    workers = []

    async def is_balanced():
        for handled in workers:
            handled.clear()
        for spec in specs:
            await publish(backend.settings, spec.name, 1)

        await eventually(lambda: sum(map(len, workers)) == 6)
        return list(map(len, workers)) == [2, 2, 2]

    async with AsyncExitStack() as stack:
        for _ in range(3):
            workers.append(await stack.enter_async_context(consuming(KafkaBackend(kafka.url, kafka.options), specs)))
            await wait_for_owners(backend, specs, len(workers))

        await eventually(is_balanced, describe=lambda: list(map(len, workers)))  # a move takes a second rebalance


async def test_a_second_declaration_and_the_status_read_shared_data_once(backend, sent):
    specs = await declare(backend, 4)

    async def count_requests(topics):
        sent.clear()
        async with backend.storage() as storage, backend.status() as status:
            await storage.declare(topics)
            await status.read(topics)
        return Counter(name for name, _ in sent)

    added = await count_requests(specs) - await count_requests(specs[:1])

    assert added["FetchRequest"] == added["ProduceRequest"] == 0
    assert added["OffsetRequest"] <= 2 * (len(backend.settings.servers) - 1)
