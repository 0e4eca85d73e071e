"""RabbitMQ limits deliveries only by number, so `prefetch` bounds a worker's memory and `prefetch_bytes` cannot."""

from __future__ import annotations

import pytest

from reliamq.spi import Ack, Confirmation
from reliamq_rabbitmq.consuming.subscription import open_subscription
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings
from tests.backends.rabbitmq.conftest import LEASE, TIMEOUT, deadline, declare, message
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]

MIB = 1024 * 1024


@pytest.fixture
def settings(settings: RabbitmqSettings) -> RabbitmqSettings:
    return settings.model_copy(update={"lanes": 1})


async def publish(settings: RabbitmqSettings, topic: str, count: int, size: int) -> list[str]:
    """Publish messages with the same key, and return their ids."""
    messages = [message(topic, "x" * size) for _ in range(count)]
    async with open_publisher(settings) as publisher:
        outcomes = await publisher.send(messages, deadline=deadline())
    assert all(isinstance(outcome, Confirmation) for outcome in outcomes)
    return [sent.id for sent in messages]


@pytest.mark.full
async def test_a_worker_that_exceeds_prefetch_bytes_names_the_prefetch_that_fits(
    settings: RabbitmqSettings, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq_rabbitmq.consuming.subscription.MEMORY_CHECK_SECONDS", 0.1)
    topic = await declare(settings, "g")
    await publish(settings, topic, 20, 200_000)

    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        (delivery,) = await consumer.receive(1, max_bytes=MIB, wait=TIMEOUT)
        await eventually(lambda: "more than worker.prefetch_bytes (1 MiB)" in caplog.text)
        assert not await consumer.settle([Ack(delivery)])

    assert caplog.text.count("set the broker setting 'prefetch' to 5 ") == 1
