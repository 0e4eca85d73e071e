"""reliamq does not trim or reconfigure a topic that an external system created, unless it is adopted (S1)."""

from __future__ import annotations

import time
import uuid
from datetime import timedelta
from unittest.mock import patch

import anyio
import pytest
from aiokafka import AIOKafkaProducer, TopicPartition
from aiokafka.admin import NewTopic
from pydantic import BaseModel
from typer import Typer
from typer.testing import CliRunner

from reliamq import CloudEvents, Reliamq
from reliamq.cli.commands.adopt import adopt
from reliamq.settings import Settings
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.storage.retention import trim_topic
from reliamq_kafka.wire.admin import open_admin
from reliamq_kafka.wire.consumers import open_consumer
from tests.support.broker_app import running_worker
from tests.support.brokers import on_kafka
from tests.support.servers.kafka import KafkaCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.xdist_group("kafka")]

COUNT = 100
READ = 10
MONTH_SECONDS = 30 * 86_400
RETENTION = timedelta(seconds=1)


class Invoice(BaseModel):
    number: int


async def create_external_topic(settings: KafkaSettings) -> str:
    """Create a topic with month-old records, of which an external consumer group has read the first few."""
    topic = f"invoices-{uuid.uuid4()}"
    async with open_admin(settings) as admin:
        configs = {"retention.ms": "-1", "min.insync.replicas": str(settings.min_insync_replicas)}
        await admin.create(NewTopic(topic, 1, settings.replication_factor, topic_configs=configs))
        await admin.wait_for_leaders(topic)
    producer = AIOKafkaProducer(bootstrap_servers=list(settings.servers), acks="all")
    await producer.start()
    written = int((time.time() - MONTH_SECONDS) * 1000)
    for number in range(COUNT):
        attributes = {"specversion": "1.0", "id": str(number), "type": "Invoice", "source": "/java"}
        headers = [(f"ce_{name}", text.encode()) for name, text in attributes.items()]
        headers += [("ce_time", b"2026-11-21T21:00:00Z"), ("content-type", b"application/json")]
        await producer.send(
            topic, Invoice(number=number).model_dump_json().encode(), headers=headers, timestamp_ms=written
        )
    await producer.stop()  # flushes the remaining records
    await commit_external_offset(settings, topic, READ)
    return topic


async def commit_external_offset(settings: KafkaSettings, topic: str, offset: int) -> None:
    async with open_consumer(settings, f"analytics of {topic}") as consumer:
        part = TopicPartition(topic, 0)
        consumer.assign([part])
        await consumer.commit({part: offset})


async def state_of(settings: KafkaSettings, topic: str) -> dict[str, object]:
    """Return the state of the topic that an external system depends on."""
    async with open_admin(settings) as admin, open_consumer(settings) as consumer:
        part = TopicPartition(topic, 0)
        return {
            "settings": await admin.topic_settings(topic),
            "partitions": [(part.number, part.replicas) for part in await admin.partitions(topic) or ()],
            "first": (await consumer.beginning_offsets([part]))[part],
            "end": (await consumer.end_offsets([part]))[part],
            "read": await admin.committed(f"analytics of {topic}", topic, [0]),
        }


def application(kafka: KafkaCluster, name: str) -> tuple[Reliamq, list[int]]:
    """Return an application that trims twice a second, and the numbers that it has handled."""
    url = on_kafka(kafka).with_long_timeouts().url_with(trim_interval_seconds=0.5, partitions=1)
    app = Reliamq(Settings(broker=url, durability=kafka.durability))
    handled: list[int] = []
    topic = app.topic(name, Invoice, retention=RETENTION)

    @app.handler(topic, group="mail", effects="repeatable")
    async def send_mail(invoice: Invoice) -> None:
        handled.append(invoice.number)

    return app, handled


async def consume_and_trim(app: Reliamq, handled: list[int]) -> None:
    """Handle all records, and wait for several trims after that."""
    trims = 0

    async def count_trim(*arguments: object) -> object:
        nonlocal trims
        deleted = await trim_topic(*arguments)
        trims += 1
        return deleted

    async with app, running_worker(app):
        await eventually(lambda: len(handled) >= COUNT)
        with patch("reliamq_kafka.consuming.subscription.trim_topic", count_trim):
            await eventually(lambda: trims >= 3)


@pytest.mark.full
@pytest.mark.anyio
async def test_workers_do_not_trim_or_reconfigure_a_topic_that_reliamq_did_not_create(
    kafka: KafkaCluster, settings: KafkaSettings, caplog: pytest.LogCaptureFixture
) -> None:
    topic = await create_external_topic(settings)
    before = await state_of(settings, topic)
    app, handled = application(kafka, topic)

    await consume_and_trim(app, handled)

    assert sorted(handled) == list(range(COUNT))
    assert await state_of(settings, topic) == before
    assert f"reliamq adopt MODULE:APP {topic}" in " ".join(str(finding) for finding in await app.audit())
    assert f"topic {topic}: it was not created by reliamq" in caplog.text  # startup logs a summary


@pytest.mark.full
def test_an_adopted_topic_is_trimmed_up_to_the_slowest_group_including_external_groups(
    kafka: KafkaCluster, settings: KafkaSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = anyio.run(create_external_topic, settings)
    app, handled = application(kafka, topic)
    monkeypatch.setattr("reliamq.cli.commands.adopt.load_app_to_change", lambda target: app)
    command = Typer()
    command.command()(adopt)

    done = CliRunner().invoke(command, ["invoices:app", topic])

    assert done.exit_code == 0, done.output
    anyio.run(consume_and_trim, app, handled)
    assert anyio.run(state_of, settings, topic)["first"] == READ
    assert not any("adopt" in finding.fix for finding in anyio.run(app.audit))


def test_an_external_topic_cannot_be_adopted(kafka: KafkaCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """C13"""
    app, _ = application(kafka, "own")
    app.topic("theirs", *app.topics["own"].models, external=CloudEvents())
    monkeypatch.setattr("reliamq.cli.commands.adopt.load_app_to_change", lambda target: app)
    command = Typer()
    command.command()(adopt)

    done = CliRunner().invoke(command, ["invoices:app", "theirs"])

    assert (done.exit_code, "is declared as external" in done.output) == (2, True)
