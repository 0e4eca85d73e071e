"""Long jobs are spread over workers, and messages that wait do not block the other messages of a group."""

from __future__ import annotations

from collections import Counter
from contextlib import AsyncExitStack
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest
from pydantic import BaseModel

from reliamq import Delivery, Outage, Rate, Reliamq, Settings, Tenant
from tests.support.broker_app import Broker, Order, make_app, running_worker
from tests.support.brokers import on_redis
from tests.support.servers.redis import RedisServers
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
OBSTACLES = {"rate": {"rate": Rate(20)}, "breaker": {"outage": Outage(on=ConnectionError, pause=timedelta(seconds=25))}}


class Refund(BaseModel):
    account: str


class LongJobs:
    """Workers with `concurrency=1`. Jobs with a negative number are instant, and the others wait for `finish`."""

    def __init__(self, settings: Settings, topic: str, *, is_keyed: bool = False) -> None:
        self.started = Counter[int]()
        self.done: list[int] = []
        self.finish = anyio.Event()
        self.apps = [Reliamq(settings) for _ in range(3)]

        for worker, app in enumerate(self.apps):
            jobs = app.topic(topic, Order, key=(lambda job: job.account) if is_keyed else None)
            app.handler(jobs, group="g", effects="repeatable", concurrency=1)(self._handler_of(worker))

        self._jobs = self.apps[0].topics[topic]

    def _handler_of(self, worker: int) -> Any:
        async def handle(job: Order) -> None:
            if job.number >= 0:
                self.started[worker] += 1
                await self.finish.wait()
            self.done.append(job.number)

        return handle

    async def run(self, numbers: range) -> None:
        """Publish jobs, let the first worker begin alone, and expect that the two others get a long job too."""
        async with AsyncExitStack() as stack:
            for app in self.apps:
                await stack.enter_async_context(app)
            for number in numbers:
                await self._jobs.publish(Order(number=number, account=str(number % 6)))

            await stack.enter_async_context(running_worker(self.apps[0]))
            await eventually(lambda: self.started)

            for app in self.apps[1:]:
                await stack.enter_async_context(running_worker(app))
            await eventually(lambda: len(self.started) == 3)

            self.finish.set()
            await eventually(lambda: len(self.done) >= len(numbers))


@pytest.mark.full
@pytest.mark.parametrize("is_keyed", [False, True])
@pytest.mark.parametrize("instant_jobs", [0, 100])
@pytest.mark.usefixtures("virtual_time")
async def test_a_busy_worker_leaves_long_jobs_to_other_workers(
    tmp_path: Path, instant_jobs: int, is_keyed: bool
) -> None:
    jobs = LongJobs(
        Settings(broker=f"embedded:///{tmp_path}/broker.db", worker={"lease": "1h"}), "jobs", is_keyed=is_keyed
    )
    numbers = range(-instant_jobs, 9)

    await jobs.run(numbers)

    assert sorted(jobs.done) == list(numbers)
    if is_keyed:
        assert sorted(jobs.done, key=lambda number: number % 6) == sorted(numbers, key=lambda number: number % 6)


@pytest.mark.full
async def test_a_busy_worker_gives_idle_partitions_to_other_workers(broker: Broker, topic: str, tmp_path: Path) -> None:
    jobs = LongJobs(make_app(broker, tmp_path, partitions=8, lease=300).settings, topic)

    await jobs.run(range(30))

    assert set(jobs.done) == set(range(30))


def shop_with_waiting_orders(app: Reliamq, topic: str, obstacle: str, key: Any = None) -> tuple[list[int], list[int]]:
    """Register a handler whose orders wait, and one for refunds.

    Returns:
        The orders that were tried, and for each refund how many orders had been tried by then.
    """
    events = app.topic(topic, Order, Refund, key=key)
    tried: list[int] = []
    refunds: list[int] = []

    @app.handler(events, group="g", effects="repeatable", **OBSTACLES[obstacle])
    async def charge(order: Order) -> None:
        tried.append(order.number)
        if obstacle == "breaker":
            raise ConnectionError

    @app.handler(events, group="g", effects="repeatable")
    async def refund(refund: Refund) -> None:
        refunds.append(len(tried))

    return tried, refunds


async def publish_orders(app: Reliamq, topic: str, count: int) -> None:
    async with anyio.create_task_group() as tasks:
        for number in range(count):
            tasks.start_soon(app.topics[topic].publish, Order(number=number, account=str(number)))


@pytest.mark.parametrize("obstacle", [pytest.param("rate", marks=pytest.mark.soak), "breaker"])
@pytest.mark.full
async def test_waiting_messages_without_a_key_do_not_block_the_other_handlers(
    broker: Broker, topic: str, tmp_path: Path, obstacle: str
) -> None:
    app = make_app(broker, tmp_path, partitions=1)
    _, refunds = shop_with_waiting_orders(app, topic, obstacle)
    read_ahead = {"rabbitmq": 500, "redis": 1000, "kafka": 4000}.get(broker.name, 5000)

    async with app:
        await publish_orders(app, topic, 2 * read_ahead)
        await app.topics[topic].publish(Refund(account="ada"))

        async with running_worker(app):
            await eventually(lambda: refunds, seconds=400)  # thousands of messages are moved first

    # A blocked worker reaches the refund only after it has handled a whole buffer of orders
    assert refunds[0] < (0.8 * read_ahead if obstacle == "rate" else 400)


@pytest.mark.soak
async def test_messages_that_left_the_read_ahead_buffer_return_without_a_counted_attempt(
    broker: Broker, topic: str, tmp_path: Path
) -> None:
    app = make_app(broker, tmp_path, partitions=1)
    events = app.topic(topic, Order, Refund)
    refunded = anyio.Event()
    attempts: dict[int, int] = {}

    @app.handler(events, group="g", effects="repeatable", outage=Outage(on=ConnectionError))
    async def charge(order: Order, delivery: Delivery) -> None:
        if not refunded.is_set():
            raise ConnectionError
        attempts[order.number] = delivery.attempt

    @app.handler(events, group="g", effects="repeatable")
    async def refund(refund: Refund) -> None:
        refunded.set()

    async with app:
        await publish_orders(app, topic, 600)
        await events.publish(Refund(account="ada"))

        async with running_worker(app):
            await eventually(lambda: len(attempts) == 600, seconds=100)

    assert set(attempts.values()) == {1}


@pytest.mark.xdist_group("redis")
@pytest.mark.full
async def test_a_tenant_whose_database_is_down_does_not_block_others_with_messages_without_a_key(
    redis: RedisServers, topic: str, tmp_path: Path
) -> None:
    tenants = [
        Tenant("down", database=f"sqlite:///{tmp_path}/missing/down.db"),
        Tenant("up", database=f"sqlite:///{tmp_path}/up.db"),
    ]
    app = Reliamq(make_app(on_redis(redis), tmp_path, partitions=1, prefetch=400).settings, tenants=lambda: tenants)
    orders = app.topic(topic, Order)
    handled: list[str] = []

    @app.handler(orders, group="g", effects="transaction")
    async def book(order: Order) -> None:
        handled.append(order.account)

    async with app:
        for number, tenant in enumerate([*["down"] * 500, "up"]):
            await orders.publish(Order(number=number, account=tenant), tenant=tenant)

        async with running_worker(app):
            await eventually(lambda: handled == ["up"])


@pytest.mark.full
async def test_many_waiting_messages_with_keys_are_reported(
    broker: Broker, topic: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    app = make_app(broker, tmp_path, partitions=1)
    shop_with_waiting_orders(app, topic, "breaker", key=lambda event: event.account)

    async with app:
        await publish_orders(app, topic, 450)

        async with running_worker(app):
            await eventually(lambda: "may block later messages" in caplog.text)
