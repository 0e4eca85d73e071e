"""Consumer behavior that is specific to Kafka (C2, C4, C6, C7)."""

from __future__ import annotations

import time
import uuid
from datetime import timedelta
from pathlib import Path

import anyio
import pytest
from aiokafka import AIOKafkaConsumer, ConsumerRecord
from aiokafka.partitioner import murmur2

from reliamq import Delivery, Reliamq, RetryAfter
from reliamq.settings import WorkerSettings
from reliamq_kafka.settings import read_settings
from reliamq_kafka.wire.progress import MAX_TRACKED_RECORDS
from tests.backends.all.test_consuming import handle_slowly
from tests.backends.kafka.conftest import wait_for_commit
from tests.support.broker_app import Broker, Order, Service, make_app, publish, running_worker
from tests.support.waiting import eventually, wait_until

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]


@pytest.fixture
def topic() -> str:
    return f"consuming-{uuid.uuid4()}"


async def test_a_tracing_library_that_wraps_getmany_gets_the_documented_records(
    broker: Broker, tmp_path: Path, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    getmany = AIOKafkaConsumer.getmany
    traced = []

    async def traced_getmany(consumer, *partitions, **options):
        fetched = await getmany(consumer, *partitions, **options)
        traced.extend(fetched.get((topic, 0), ()))
        return fetched

    monkeypatch.setattr(AIOKafkaConsumer, "getmany", traced_getmany)
    app = make_app(broker, tmp_path, partitions=1)
    handled = []

    @app.handler(app.topic(topic, Order), group="g", effects="repeatable")
    async def handle(order: Order) -> None:
        handled.append(order)

    async with app, running_worker(app):
        await publish(app, topic, range(1), accounts=1)
        await eventually(lambda: handled)

    assert {type(record) for record in traced} == {ConsumerRecord}


@pytest.mark.full
async def test_a_handler_that_takes_longer_than_session_and_poll_interval_runs_once(
    broker: Broker, tmp_path: Path, topic: str
) -> None:
    """C7"""
    await handle_slowly(broker, tmp_path, topic, seconds=8, session_timeout_seconds=6, poll_interval_seconds=5)


async def test_a_long_non_blocking_retry_frees_its_partition_and_keeps_its_attempt_count(
    broker: Broker, tmp_path: Path, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C4 C6"""
    monkeypatch.setattr("reliamq.parts.shares.LONG", timedelta(seconds=0.5))
    app = make_app(broker, tmp_path, partitions=1)
    orders = app.topic(topic, Order, key=lambda order: order.account)
    attempts: list[tuple[int, int]] = []
    delay_seconds = 1.0
    is_committed = anyio.Event()

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order, delivery: Delivery) -> None:
        if delivery.attempt > 1:
            await is_committed.wait()
        attempts.append((order.number, delivery.attempt))
        if order.number == 0 and delivery.attempt <= 2:
            raise RetryAfter(timedelta(seconds=delay_seconds), reason="not yet", keep_order=False)

    async with app, running_worker(app):
        began = time.monotonic()
        await publish(app, topic, range(3), accounts=1)
        await eventually(lambda: len(attempts) == 3)
        await wait_for_commit(read_settings(broker.url, {}), topic, 3)  # although the first message is still pending
        is_committed.set()
        await eventually(lambda: len(attempts) == 5)
        assert time.monotonic() - began >= 2 * delay_seconds

    assert attempts == [(0, 1), (1, 1), (2, 1), (0, 2), (0, 3)]


@pytest.mark.full
async def test_a_slow_key_with_more_records_than_the_tracking_limit_blocks_no_other_key(
    broker: Broker, tmp_path: Path, topic: str
) -> None:
    """C3: even if another partition always has new records, and `prefetch` is never reached."""
    settings = make_app(broker, tmp_path, partitions=2).settings
    app = Reliamq(settings.model_copy(update={"worker": WorkerSettings(prefetch=2 * MAX_TRACKED_RECORDS)}))
    orders = app.topic(topic, Order, key=lambda order: order.account)
    handled: list[int] = []
    unblocked = anyio.Event()

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order) -> None:
        if order.account == "slow":
            await unblocked.wait()
        if order.account != busy:
            handled.append(order.number)

    async def keep_busy() -> None:
        while True:
            await orders.publish(Order(number=0, account=busy))
            await anyio.sleep(0.2)

    def is_in_slow_partition(account: str) -> bool:
        return (murmur2(account.encode()) ^ murmur2(b"slow")) % 2 == 0

    accounts = [f"account {number}" for number in range(100)]
    busy = next(account for account in accounts if not is_in_slow_partition(account))
    others = [Order(number=-1, account=account) for account in accounts if is_in_slow_partition(account)]
    slow = [Order(number=number, account="slow") for number in range(MAX_TRACKED_RECORDS + 100)]
    async with app:
        for batch in (slow, others):
            async with anyio.create_task_group() as tasks:
                for order in batch:
                    tasks.start_soon(orders.publish, order)
        async with running_worker(app), anyio.create_task_group() as tasks:
            tasks.start_soon(keep_busy)
            await eventually(lambda: len(handled) == len(others))
            assert max(handled) < 0
            unblocked.set()
            await eventually(lambda: len(handled) == len(others) + len(slow))
            tasks.cancel_scope.cancel()
    assert handled[len(others) :] == list(range(len(slow)))


@pytest.mark.full
def test_a_restarted_static_member_resumes_without_waiting_for_its_session_timeout(
    broker: Broker, tmp_path: Path, topic: str
) -> None:
    """C2: static membership is KIP-345."""
    service = Service(broker, tmp_path, topic, "&session_timeout_seconds=600&instance_id=tests-{worker}")
    service.publish({"number": 0, "account": "slow", "seconds": 1_000})
    with service.worker() as worker:
        wait_until(lambda: service.lines("started") == [0])
        worker.kill()
        worker.wait()

    with service.worker(SERVICE_HURRY="yes"):
        wait_until(lambda: service.lines("done") == [0])
