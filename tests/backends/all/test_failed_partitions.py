"""A consumer acquires a failed partition again with backoff, and reports the failure to its worker."""

from __future__ import annotations

import time
from datetime import timedelta
from itertools import pairwise
from pathlib import Path

import anyio
import pytest

from reliamq.spi import BrokerUnavailable, Delivery, GroupSpec, TopicSpec
from reliamq_rabbitmq.consuming.partition import Partition
from reliamq_redis.consuming.partition import StreamPartition
from tests.support.broker_app import Broker, Order, make_app, publish
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = pytest.mark.anyio

PARTITION_CLASSES = {"rabbitmq": Partition, "redis": StreamPartition}
BROKERS = [pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in PARTITION_CLASSES]
SHORTEST_DELAYS = [0.1, 0.2, 0.4, 0.8]
"""The delay doubles from 0.2 s, and jitter shortens it by up to a half."""


@pytest.mark.parametrize("broker", BROKERS, indirect=True)
@pytest.mark.parametrize("error_class", [OSError, ZeroDivisionError], ids=["network error", "unexpected error"])
async def test_a_failed_partition_is_reported_and_acquired_again_with_backoff(
    broker: Broker, error_class: type[Exception], tmp_path: Path, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    partition_class = PARTITION_CLASSES[broker.name]
    hold = partition_class.hold
    attempts: list[float] = []

    async def fail_at_first(partition) -> None:
        attempts.append(time.monotonic())
        if len(attempts) <= len(SHORTEST_DELAYS):
            raise error_class("planted failure")
        await hold(partition)

    monkeypatch.setattr(partition_class, "hold", fail_at_first)
    app = make_app(broker, tmp_path, partitions=1)
    app.topic(topic, Order)
    deliveries: list[Delivery] = []
    errors: list[str] = []

    async with app:
        async with app.backend.storage() as storage:
            await storage.declare([TopicSpec(topic, (GroupSpec("g"),), app.required_durability)])
        await publish(app, topic, range(1), accounts=1)

        async with app.backend.subscription(topic, "g", lease=timedelta(seconds=30)) as consumer:
            with anyio.fail_after(TIMEOUT_SECONDS):
                while not deliveries:
                    try:
                        deliveries += await consumer.receive(1, max_bytes=1 << 20, wait=timedelta(seconds=1))
                    except BrokerUnavailable as error:
                        errors.append(str(error))

    assert any("planted failure" in error for error in errors)
    delays = [later - earlier for earlier, later in pairwise(attempts)]
    assert all(delay >= shortest for delay, shortest in zip(delays, SHORTEST_DELAYS, strict=False)), delays
