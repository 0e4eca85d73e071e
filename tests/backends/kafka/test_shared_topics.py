"""Topics of other programs: reliamq uses them, and removes, rewrites and reconfigures nothing there (S1)."""

from __future__ import annotations

import time
import uuid
from datetime import timedelta

import anyio
import pytest
from aiokafka import AIOKafkaProducer, TopicPartition
from aiokafka.admin import NewTopic
from pydantic import BaseModel
from typer import Typer
from typer.testing import CliRunner

from reliamq import CloudEvents, Reliamq
from reliamq.cli.adopt import adopt
from reliamq.settings import Settings
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import open_admin
from reliamq_kafka.wire.consumers import open_consumer
from tests.support.servers.kafka import KafkaCluster

pytestmark = [pytest.mark.xdist_group("kafka")]

COUNT, READ = 100, 10
MONTH_SECONDS = 30 * 86_400
RETENTION = timedelta(seconds=1)


class Invoice(BaseModel):
    number: int


async def invoices_of_another_program(settings: KafkaSettings) -> str:
    """A topic with a month of records, of which that program's consumer group has read the first."""
    topic = f"invoices-{uuid.uuid4()}"
    async with open_admin(settings) as admin:
        await admin.create(NewTopic(topic, 1, 3, topic_configs={"retention.ms": "-1", "min.insync.replicas": "2"}))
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
    await producer.stop()  # which sends what is left
    await stand_at(settings, topic, READ)
    return topic


async def stand_at(settings: KafkaSettings, topic: str, offset: int) -> None:
    async with open_consumer(settings, f"analytics of {topic}") as consumer:
        part = TopicPartition(topic, 0)
        consumer.assign([part])
        await consumer.commit({part: offset})


async def looked_at(settings: KafkaSettings, topic: str) -> dict[str, object]:
    """All that another program could miss."""
    async with open_admin(settings) as admin, open_consumer(settings) as consumer:
        part = TopicPartition(topic, 0)
        return {
            "settings": await admin.topic_settings(topic),
            "partitions": [(one.number, one.replicas) for one in await admin.partitions(topic) or ()],
            "first": (await consumer.beginning_offsets([part]))[part],
            "end": (await consumer.end_offsets([part]))[part],
            "read": await admin.committed(f"analytics of {topic}", topic, [0]),
        }


def application(kafka: KafkaCluster, name: str) -> tuple[Reliamq, list[int]]:
    """One that removes what it has handled twice a second."""
    app, handled = Reliamq(Settings(broker=f"{kafka.url}?trim_interval_seconds=0.5&partitions=1")), list[int]()
    topic = app.topic(name, Invoice, retention=RETENTION)

    @app.handler(topic, group="mail", effects="repeatable")
    async def send_mail(invoice: Invoice) -> None:
        handled.append(invoice.number)

    return app, handled


async def work_for_longer_than_the_retention(app: Reliamq, handled: list[int]) -> None:
    stop = anyio.Event()
    async with app, anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_worker, stop)
        with anyio.fail_after(60):
            while len(handled) < COUNT:
                await anyio.sleep(0.1)
        await anyio.sleep(4 * RETENTION.total_seconds())
        stop.set()


@pytest.mark.anyio
async def test_workers_that_run_for_longer_than_the_retention_change_nothing_of_another_programs_topic(
    kafka: KafkaCluster, settings: KafkaSettings, caplog: pytest.LogCaptureFixture
) -> None:
    topic = await invoices_of_another_program(settings)
    before = await looked_at(settings, topic)
    app, handled = application(kafka, topic)

    await work_for_longer_than_the_retention(app, handled)

    assert sorted(handled) == list(range(COUNT))
    assert await looked_at(settings, topic) == before
    assert f"reliamq adopt MODULE:APP {topic}" in " ".join(str(finding) for finding in await app.audit())
    assert f"topic {topic}: owner is another program" in caplog.text  # the start says it in short


def test_a_topic_that_its_operator_has_adopted_is_trimmed_up_to_the_slowest_group_of_any_program(
    kafka: KafkaCluster, settings: KafkaSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = anyio.run(invoices_of_another_program, settings)
    app, handled = application(kafka, topic)
    monkeypatch.setattr("reliamq.cli.adopt.load_shared_app", lambda target: app)
    command = Typer()
    command.command()(adopt)

    done = CliRunner().invoke(command, ["invoices:app", topic])

    assert done.exit_code == 0, done.output
    anyio.run(work_for_longer_than_the_retention, app, handled)
    assert anyio.run(looked_at, settings, topic)["first"] == READ
    assert not any("adopt" in finding.fix for finding in anyio.run(app.audit))


def test_a_topic_that_is_declared_as_foreign_cannot_be_adopted(
    kafka: KafkaCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C13"""
    app, _ = application(kafka, "own")
    app.topic("theirs", *app.topics["own"].models, external=CloudEvents())
    monkeypatch.setattr("reliamq.cli.adopt.load_shared_app", lambda target: app)
    command = Typer()
    command.command()(adopt)

    done = CliRunner().invoke(command, ["invoices:app", "theirs"])

    assert (done.exit_code, "is declared as external" in done.output) == (2, True)
