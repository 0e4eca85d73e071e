"""RabbitMQ limits deliveries only by number, so the bodies that exceed the memory budget wait in a file (C10)."""

from __future__ import annotations

import tracemalloc
from datetime import timedelta

import pytest

from reliamq.spi import Ack, BrokerUnavailable, Confirmation, Message, Retry
from reliamq_rabbitmq.consuming.spill import SpillFile
from reliamq_rabbitmq.consuming.subscription import open_subscription
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings
from tests.backends.rabbitmq.conftest import LEASE, TIMEOUT, deadline, drain, message, take
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]

MIB = 1024 * 1024


@pytest.fixture
def settings(settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch) -> RabbitmqSettings:
    monkeypatch.setattr("reliamq.runtime.read_ahead.BUFFER_BYTES", MIB)
    return settings.model_copy(update={"lanes": 1})


async def publish(settings: RabbitmqSettings, topic: str, count: int, size: int) -> list[Message]:
    """Publish messages with the same key, and different bodies."""
    messages = [message(topic, f"{number}".ljust(size + number)) for number in range(count)]
    async with open_publisher(settings) as publisher:
        outcomes = await publisher.send(messages, deadline=deadline())
    assert all(isinstance(outcome, Confirmation) for outcome in outcomes)
    return messages


async def test_a_backlog_stays_within_the_budget_and_arrives_unchanged_and_in_order(settings, topic):
    sent = await publish(settings, topic, 60, 100_000)

    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        tracemalloc.start()
        try:
            (first,) = await consumer.receive(1, max_bytes=MIB, wait=TIMEOUT)
            await eventually(lambda: len(list(consumer._membership.partitions[0].window.entries())) == len(sent))
            assert tracemalloc.get_traced_memory()[0] < 3 * MIB
        finally:
            tracemalloc.stop()

        held = [first, *await take(consumer, 59)]
        assert [delivery.message for delivery in held] == sent
        assert not await consumer.settle([*map(Ack, held[:-1]), Retry(held[-1], timedelta())])

        later = await publish(settings, topic, 10, 90_000)  # they reuse the space in the file
        assert [delivery.message for delivery in await take(consumer, 11)] == [sent[-1], *later]


async def test_without_a_writable_folder_the_bodies_stay_in_memory(settings, topic, tmp_path, monkeypatch, caplog):
    sent = await publish(settings, topic, 10, 100_000)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))

    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        assert [delivery.message for delivery in await take(consumer, 10)] == sent

    assert caplog.text.count("Set TMPDIR") == 1


@pytest.mark.full
async def test_unreadable_bodies_are_fetched_again_in_order(settings, topic):
    def fail(*_: object) -> bytes:
        raise OSError("input/output error")

    sent = await publish(settings, topic, 10, 100_000)
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(SpillFile, "read", fail)
            with pytest.raises(BrokerUnavailable, match="temporary file"):
                await take(consumer, 10)

        assert [delivery.message for delivery in await take(consumer, 10)] == sent


@pytest.mark.full
async def test_a_body_from_the_file_survives_the_delay_queues(settings, topic, monkeypatch):
    monkeypatch.setattr("reliamq.parts.shares.LONG", timedelta(seconds=0.5))
    sent = await publish(settings, topic, 10, 100_000)

    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        *others, last = await take(consumer, 10)
        assert not await consumer.settle([*map(Ack, others), Retry(last, timedelta(seconds=1), keep_order=False)])

    assert await drain(settings, topic, 1) == sent[-1:]
