"""A worker that loses only its database leaves its partitions to other workers."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest
from sqlalchemy import make_url

from reliamq import Delivery, Reliamq, Settings
from tests.core.consuming.conftest import (
    wait_until_drained,
)
from tests.support.broker_app import Broker, Order, make_app, publish, running_worker
from tests.support.brokers import broker as broker, on_redis, topic as topic
from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import PORTS, run_postgresql
from tests.support.servers.proxy import Proxy
from tests.support.servers.redis import RedisServers
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full]


@pytest.fixture
def database() -> Iterator[str]:
    """The URL of a database on a private server that listens on TCP."""
    (port,) = free_ports(1, PORTS)
    with run_postgresql(port=port) as server, server.fresh_database() as url:
        yield url


@pytest.fixture
def proxy(database: str) -> Iterator[Proxy]:
    target = make_url(database).port
    assert target is not None
    (port,) = free_ports(1, PORTS)
    with Proxy(port, target) as running:
        yield running


class Worker:
    """An application that records the attempt at which it handled each order."""

    def __init__(self, settings: Settings, database: str, topic: str, effects: Any) -> None:
        self.app = Reliamq(settings.model_copy(update={"database": database}))
        self.attempts: dict[int, int] = {}
        self.notified: set[int] = set()
        orders = self.app.topic(topic, Order, key=lambda order: order.account)

        @self.app.handler(orders, group="books", effects=effects)
        async def book(order: Order, delivery: Delivery) -> None:
            self.attempts[order.number] = delivery.attempt

        @self.app.handler(orders, group="mail", effects="repeatable")
        async def notify(order: Order) -> None:
            self.notified.add(order.number)


async def lose_and_regain_the_database(
    settings: Settings, database: str, proxy: Proxy, topic: str, *, effects: str, fault: str
) -> None:
    proxied = make_url(database).set(host="127.0.0.1", port=proxy.listen).render_as_string(hide_password=False)
    isolated = Worker(settings, proxied, topic, effects)
    healthy = Worker(settings, database, topic, effects)

    async with isolated.app, healthy.app, running_worker(isolated.app):
        await publish(healthy.app, topic, range(10), accounts=10)
        await eventually(lambda: len(isolated.attempts) == 10 and isolated.app.health().ready)
        # A lease handler that is still recording its effect would keep its partition until the attempt times out
        await wait_until_drained(healthy.app)

        getattr(proxy, fault)()
        try:
            await publish(healthy.app, topic, range(10, 50), accounts=20)
            await eventually(lambda: "its database is unreachable" in str(isolated.app.health().not_ready))
            assert isolated.app.health().live

            await publish(healthy.app, topic, range(50, 60), accounts=20)
            await eventually(lambda: len(isolated.notified) == 60)

            async with running_worker(healthy.app):
                await eventually(lambda: healthy.attempts.keys() >= set(range(10, 60)))
        finally:
            proxy.heal()

        await publish(healthy.app, topic, range(60, 70), accounts=20)
        await eventually(lambda: isolated.attempts.keys() >= set(range(60, 70)) and isolated.app.health().ready)

    assert {healthy.attempts[number] for number in range(10, 60)} == {1}


@pytest.mark.xdist_group("redis")
@pytest.mark.parametrize(
    ("effects", "fault"),
    [
        ("transaction", "blackhole"),
        pytest.param("transaction", "refuse", marks=pytest.mark.soak),
        pytest.param("lease", "blackhole", marks=pytest.mark.soak),
    ],
)
async def test_a_worker_without_its_database_releases_its_partitions_and_is_not_ready(
    redis: RedisServers, database: str, proxy: Proxy, topic: str, tmp_path: Path, effects: str, fault: str
) -> None:
    settings = make_app(on_redis(redis).with_long_timeouts(), tmp_path).settings

    await lose_and_regain_the_database(settings, database, proxy, topic, effects=effects, fault=fault)


async def test_a_transactional_handler_that_is_running_is_cancelled_and_its_message_released(
    database: str, proxy: Proxy, tmp_path: Path
) -> None:
    proxied = make_url(database).set(host="127.0.0.1", port=proxy.listen).render_as_string(hide_password=False)
    settings = Settings(broker=f"embedded:///{tmp_path}/broker.db", database=proxied)
    isolated = Reliamq(settings)
    orders = isolated.topic("orders", Order, key=lambda order: order.account)
    healthy = Worker(settings, database, "orders", "transaction")
    started = anyio.Event()

    @isolated.handler(orders, group="books", effects="transaction", timeout=timedelta(hours=1))
    async def book(order: Order) -> None:
        started.set()
        await anyio.sleep_forever()

    async with isolated, healthy.app, running_worker(isolated):
        await publish(healthy.app, "orders", range(1), accounts=1)
        await started.wait()

        proxy.refuse()
        try:
            async with running_worker(healthy.app):
                await eventually(lambda: 0 in healthy.attempts)
        finally:
            proxy.heal()

    assert healthy.attempts == {0: 1}


@pytest.mark.soak
async def test_a_worker_without_its_database_releases_its_partitions_on_each_broker(
    broker: Broker, database: str, proxy: Proxy, topic: str, tmp_path: Path
) -> None:
    settings = make_app(broker, tmp_path).settings

    await lose_and_regain_the_database(settings, database, proxy, topic, effects="transaction", fault="refuse")
