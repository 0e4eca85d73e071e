"""Clusters with ZooKeeper, up to Kafka 3.9: a broker that has just started knows no topic for a moment (P3)."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import timedelta

import anyio
import pytest

from reliamq import Delivery, Reliamq, RetryAfter
from reliamq.settings import Settings
from reliamq.spi import BrokerUnavailable, Confirmation, Durability, Outcome
from reliamq_kafka.publisher import open_publisher
from reliamq_kafka.settings import read_settings
from tests.backends.kafka.conftest import message
from tests.support.broker_app import Order
from tests.support.servers.zookeeper_kafka import ZookeeperKafka, run_zookeeper_kafka
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.soak]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ZookeeperKafka]:
    with run_zookeeper_kafka(tmp_path_factory.mktemp("zookeeper")) as server:
        yield server


async def test_an_application_publishes_handles_and_retries(server: ZookeeperKafka) -> None:
    app = Reliamq(Settings(broker=server.url, durability=Durability.DEVELOPMENT))
    orders = app.topic("orders", Order)
    attempts = list[int]()
    stop = anyio.Event()

    @app.handler(orders, group="mail", effects="repeatable")
    async def handle(order: Order, delivery: Delivery) -> None:
        attempts.append(delivery.attempt)
        if delivery.attempt == 1:
            raise RetryAfter(timedelta(seconds=1))
        stop.set()

    async with app:
        await orders.publish(Order(number=1, account="a"))
        with anyio.fail_after(TIMEOUT_SECONDS):
            await app.run_worker(stop)
    assert attempts == [1, 2]


async def test_no_message_is_rejected_as_unroutable_while_the_broker_starts(server: ZookeeperKafka) -> None:
    app = Reliamq(Settings(broker=server.url, durability=Durability.DEVELOPMENT))
    app.topic("invoices", Order, groups=["mail"])
    await app.declare()
    settings = read_settings(server.url, {})
    for _ in range(3):
        await anyio.to_thread.run_sync(server.broker.kill)
        server.broker.start()
        outcomes: list[Outcome] = []
        while not any(isinstance(outcome, Confirmation) for outcome in outcomes):
            try:
                async with open_publisher(settings) as publisher:
                    outcomes += await publisher.send([message("invoices", "x")], deadline=time.monotonic() + 10)
            except BrokerUnavailable:
                await anyio.sleep(0.02)
                server.broker.start()  # it exits until the ZooKeeper session of the killed broker has expired
        assert not [
            outcome for outcome in outcomes if "does not exist" in str(outcome) or "has no group" in str(outcome)
        ]
