"""Safe arrival on Kafka, besides what all brokers are tested with (C2, C4, C6, C7)."""

from __future__ import annotations

import time
import uuid
from datetime import timedelta
from pathlib import Path

import anyio
import pytest
from aiokafka.partitioner import murmur2

from reliamq import Delivery, Reliamq, RetryAfter
from reliamq.settings import WorkerSettings
from reliamq_kafka.settings import read_settings
from reliamq_kafka.wire.admin import group_id, open_admin
from reliamq_kafka.wire.progress import MAX_TRACKED_RECORDS
from tests.backends.all.test_consuming import handle_slowly
from tests.support.broker_app import Broker, Order, Service, make_app, publish, running_worker
from tests.support.brokers import on_kafka
from tests.support.servers.kafka import KafkaCluster
from tests.support.waiting import eventually, wait_until

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]


@pytest.fixture
def broker(kafka: KafkaCluster) -> Broker:
    return on_kafka(kafka)


@pytest.fixture
def topic() -> str:
    return f"consuming-{uuid.uuid4()}"


async def test_a_handler_that_takes_longer_than_session_and_poll_interval_runs_once(
    broker: Broker, tmp_path: Path, topic: str
) -> None:
    """C7"""
    await handle_slowly(broker, tmp_path, topic, seconds=8, session_timeout_seconds=6, poll_interval_seconds=5)


async def test_what_gives_way_for_long_leaves_its_partition_and_comes_back_with_its_attempts(
    broker: Broker, tmp_path: Path, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C4 C6"""
    monkeypatch.setattr("reliamq.parts.shares.LONG", timedelta(seconds=0.5))
    app = make_app(broker, tmp_path, partitions=1)
    orders = app.topic(topic, Order, key=lambda order: order.account)
    attempts: list[tuple[int, int]] = []
    waits = 3.0

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order, delivery: Delivery) -> None:
        attempts.append((order.number, delivery.attempt))
        if order.number == 0 and delivery.attempt <= 2:
            raise RetryAfter(timedelta(seconds=waits), reason="not yet", keep_order=False)

    async with app, running_worker(app), open_admin(read_settings(broker.url, {})) as admin:
        began = time.monotonic()
        await publish(app, topic, range(3), accounts=1)
        await eventually(lambda: len(attempts) == 3)
        while (await admin.committed(group_id(topic, "g"), topic, [0]))[0] < 3:
            assert len(attempts) == 3, "its partition waited for it"
            await anyio.sleep(0.05)
        await eventually(lambda: len(attempts) == 5)
        assert time.monotonic() - began >= 2 * waits

    assert attempts == [(0, 1), (1, 1), (2, 1), (0, 2), (0, 3)]


async def test_a_slow_key_with_a_backlog_beyond_what_a_partition_hands_out_holds_up_no_other(
    broker: Broker, tmp_path: Path, topic: str
) -> None:
    """C3: also while another partition has always something new, and where ``prefetch`` is never reached."""
    settings = make_app(broker, tmp_path, partitions=2).settings
    app = Reliamq(settings.model_copy(update={"worker": WorkerSettings(prefetch=2 * MAX_TRACKED_RECORDS)}))
    orders = app.topic(topic, Order, key=lambda order: order.account)
    handled: list[int] = []
    enough = anyio.Event()

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order) -> None:
        if order.account == "slow":
            await enough.wait()
        if order.account != busy:
            handled.append(order.number)

    async def keep_busy() -> None:
        while True:
            await orders.publish(Order(number=0, account=busy))
            await anyio.sleep(0.2)

    def is_beside_slow(account: str) -> bool:
        return (murmur2(account.encode()) ^ murmur2(b"slow")) % 2 == 0

    accounts = [f"account {number}" for number in range(100)]
    busy = next(account for account in accounts if not is_beside_slow(account))
    others = [Order(number=-1, account=account) for account in accounts if is_beside_slow(account)]
    slow = [Order(number=number, account="slow") for number in range(MAX_TRACKED_RECORDS + 100)]
    async with app:
        for some in (slow, others):
            async with anyio.create_task_group() as tasks:
                for order in some:
                    tasks.start_soon(orders.publish, order)
        async with running_worker(app), anyio.create_task_group() as tasks:
            tasks.start_soon(keep_busy)
            await eventually(lambda: len(handled) == len(others))
            assert max(handled) < 0
            enough.set()
            await eventually(lambda: len(handled) == len(others) + len(slow))
            tasks.cancel_scope.cancel()
    assert handled[len(others) :] == list(range(len(slow)))


def test_a_member_with_a_name_that_is_killed_and_started_again_goes_on_at_once(
    broker: Broker, tmp_path: Path, topic: str
) -> None:
    """C2: its group does not wait for the end of its session (KIP-345)."""
    service = Service(broker, tmp_path, topic, "&session_timeout_seconds=120&instance_id=tests-{worker}")
    service.publish({"number": 0, "account": "slow", "seconds": 1_000})
    with service.worker() as worker:
        wait_until(lambda: service.lines("started") == [0])
        worker.kill()
        worker.wait()

    with service.worker(SERVICE_HURRY="yes"):
        wait_until(lambda: service.lines("done") == [0], seconds=60)
