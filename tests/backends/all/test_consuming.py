"""Consuming on every networked broker: slow handlers, graceful stops, rebalances and crashes (C1 to C4, C7, C8)."""

from __future__ import annotations

import time
from collections import Counter
from datetime import timedelta
from functools import partial
from pathlib import Path

import anyio
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq
from reliamq.database import open_engine
from tests.integrations.cli import RELIAMQ
from tests.support.broker_app import Broker, Order, Service, make_app, publish, running_worker
from tests.support.brokers import only_on
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.anyio

# --- one worker ---------------------------------------------------------------------------------------------------


@pytest.mark.soak  # each broker's own tests have a shorter variant
async def test_a_handler_that_takes_much_longer_than_its_lease_runs_once(
    broker: Broker, tmp_path: Path, topic: str
) -> None:
    """C7"""
    await handle_slowly(broker, tmp_path, topic, seconds=14)


async def handle_slowly(broker: Broker, folder: Path, topic: str, *, seconds: float, **options: object) -> None:
    app = make_app(broker, folder, lease=4, partitions=1, **options)
    orders = app.topic(topic, Order, key=lambda order: order.account)
    starts = Counter[int]()
    done: list[int] = []

    @app.handler(orders, group="g", effects="repeatable", timeout=timedelta(seconds=2 * seconds))
    async def slow(order: Order) -> None:
        starts[order.number] += 1
        await anyio.sleep(seconds if order.number == 0 else 0)
        done.append(order.number)

    async with app, running_worker(app):
        await publish(app, topic, range(4), accounts=4)
        await eventually(lambda: len(done) == 4, seconds=seconds + 60)

    assert starts == {0: 1, 1: 1, 2: 1, 3: 1}
    assert done[-1] == 0, "the slow message does not block the others"


@pytest.mark.full
@only_on("redis", others=pytest.mark.soak)
async def test_graceful_stops_under_load_repeat_and_lose_no_message(broker: Broker, tmp_path: Path, topic: str) -> None:
    """C8"""
    await stop_cleanly(broker, tmp_path, topic, stops=6)


async def stop_cleanly(broker: Broker, folder: Path, topic: str, stops: int) -> None:
    app = make_app(broker, folder, partitions=4)
    orders = app.topic(topic, Order, key=lambda order: order.account)
    runs = Counter[int]()
    per_stop = 150

    @app.handler(orders, group="g", effects="repeatable", concurrency=8)
    async def handle(order: Order) -> None:
        runs[order.number] += 1
        await anyio.sleep(0.001)

    async with app:
        for stop in range(stops):
            await publish(app, topic, range(stop * per_stop, (stop + 1) * per_stop), accounts=20)
            before = runs.total()
            async with running_worker(app):
                await eventually(lambda before=before: runs.total() >= before + per_stop // 2)
        async with running_worker(app):
            await eventually(lambda: len(runs) == stops * per_stop)

    assert set(runs.values()) == {1}


# --- several consumers --------------------------------------------------------------------------------------------


@pytest.mark.full
@only_on("redis", others=pytest.mark.soak, fixture="short_timeout_broker")
async def test_repeated_rebalances_lose_no_message_duplicate_no_effect_and_keep_keys_in_order(
    short_timeout_broker: Broker, tmp_path: Path, topic: str
) -> None:
    """C1 C2 C3 I2"""
    await rebalance_repeatedly(short_timeout_broker, tmp_path, topic, seconds=12, messages=600)


async def rebalance_repeatedly(broker: Broker, folder: Path, topic: str, *, seconds: float, messages: int) -> None:
    apps = [make_app(broker, folder, partitions=16) for _ in range(3)]
    for app in apps:
        register(app, topic)
    async with apps[0] as first, open_engine(first.settings.database or "") as engine:
        async with engine.begin() as connection:
            await connection.execute(
                text("CREATE TABLE effects (id INTEGER PRIMARY KEY, number INTEGER, account TEXT)")
            )
        ends = time.monotonic() + seconds
        async with running_worker(first), anyio.create_task_group() as tasks:
            tasks.start_soon(publish_for, first, topic, messages, seconds)
            for app in apps[1:]:
                tasks.start_soon(join_and_leave, app, ends)

            async def rows() -> list[tuple[int, str]]:
                async with engine.connect() as connection:
                    found = await connection.execute(text("SELECT number, account FROM effects ORDER BY id"))
                    return [(row[0], row[1]) for row in found]

            async def has_effects(count: int) -> bool:
                return len(await rows()) >= count

            # The timeout applies to each step, because the throughput depends on the machine
            await anyio.sleep(seconds)
            for count in (*range(100, messages, 100), messages):
                await eventually(partial(has_effects, count))
        effects = await rows()
    assert sorted(number for number, _ in effects) == list(range(messages))
    for account in {account for _, account in effects}:
        numbers = [number for number, other in effects if other == account]
        assert numbers == sorted(numbers), account


def register(app: Reliamq, topic: str) -> None:
    orders = app.topic(topic, Order, key=lambda order: order.account)

    @app.handler(orders, group="g", effects="transaction", concurrency=4)
    async def apply(order: Order, session: AsyncSession) -> None:
        await session.execute(
            text("INSERT INTO effects (number, account) VALUES (:number, :account)"), order.model_dump()
        )


async def publish_for(app: Reliamq, topic: str, messages: int, seconds: float) -> None:
    for start in range(0, messages, 40):
        await publish(app, topic, range(start, start + 40), accounts=40)
        await anyio.sleep(seconds * 40 / messages * 0.8)


async def join_and_leave(app: Reliamq, ends: float) -> None:
    """Join or leave every two seconds."""
    async with app:
        while time.monotonic() < ends:
            async with running_worker(app):
                await anyio.sleep(2)
            await anyio.sleep(2)


@only_on("redis")
async def test_partitions_move_to_a_second_consumer_and_back_without_duplicates(
    broker: Broker, tmp_path: Path, topic: str
) -> None:
    """C2"""
    apps = [make_app(broker, tmp_path, partitions=8) for _ in range(2)]
    first, second = (count_runs(app, topic) for app in apps)
    async with apps[0], apps[1], running_worker(apps[0]):
        await publish(apps[0], topic, range(100), accounts=50)
        await eventually(lambda: len(first) == 100)
        published = 100

        async def reaches_the_second_consumer() -> bool:
            nonlocal published
            await publish(apps[0], topic, range(published, published + 10), accounts=50)
            published += 10
            return bool(second)

        async with running_worker(apps[1]):
            await eventually(reaches_the_second_consumer)

        await publish(apps[0], topic, range(published, published + 50), accounts=50)
        await eventually(lambda: len(first + second) == published + 50)

    assert set((first + second).values()) == {1}


def count_runs(app: Reliamq, topic: str) -> Counter[int]:
    runs = Counter[int]()
    orders = app.topic(topic, Order, key=lambda order: order.account)

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order) -> None:
        runs[order.number] += 1

    return runs


# --- worker processes ---------------------------------------------------------------------------------------------


@pytest.mark.full
@only_on("redis", others=pytest.mark.soak, fixture="short_timeout_broker")
def test_after_a_kill_only_the_unfinished_message_is_redelivered_and_not_later_ones(
    short_timeout_broker: Broker, tmp_path: Path, topic: str
) -> None:
    """C1 C2: the broker stores which messages after the committed offset are finished."""
    service = Service(short_timeout_broker, tmp_path, topic)
    head = {"number": 0, "account": "slow", "seconds": 1_000}
    service.publish(head, *[{"number": number, "account": f"account {number}"} for number in range(1, 400)])
    with service.worker() as worker:
        wait_until(lambda: len(set(service.lines("done"))) == 399)
        wait_until(lambda: service.backlog() == 1)
        worker.kill()
        worker.wait()
    done_before = service.lines("done")

    with service.worker(SERVICE_HURRY="yes"):
        wait_until(lambda: 0 in service.lines("done"))
        wait_until(lambda: service.backlog() == 0)

    assert service.lines("done") == [*done_before, 0]


@pytest.mark.full
@only_on("redis", others=pytest.mark.soak, fixture="short_timeout_broker")
def test_a_message_that_crashes_its_process_is_dead_lettered_and_the_others_are_handled(
    short_timeout_broker: Broker, tmp_path: Path, topic: str
) -> None:
    """C4"""
    service = Service(short_timeout_broker, tmp_path, topic)
    jobs: list[dict[str, object]] = [{"number": number, "account": f"account {number}"} for number in range(50)]
    jobs.insert(20, {"number": 1_000, "account": "killer", "crashes": True})
    service.publish(*jobs)
    with service.worker(command=(*RELIAMQ[1:], "run")):
        wait_until(lambda: service.lines("started").count(1_000) >= 3, seconds=120)  # its attempts
        wait_until(lambda: set(service.lines("done")) == set(range(50)))
        wait_until(lambda: bool(service.dead_letters()))

    (dead,) = service.dead_letters()
    assert "died" in dead["reason"]
    assert 1_000 not in service.lines("done")
