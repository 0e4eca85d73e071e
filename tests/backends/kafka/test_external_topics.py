"""Behavior on external topics that is specific to Kafka (C13). `tests/backends/all` covers the rest."""

from __future__ import annotations

import json
import time
import uuid
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest
from aiokafka.admin import NewPartitions, NewTopic
from pydantic import BaseModel

from reliamq import Delivery, InBody, Plain, Reliamq, RetryAfter
from reliamq.settings import Settings
from reliamq.spi import (
    ConfigurationError,
    DurabilityError,
    Finding,
    GroupSpec,
    Message,
    Rejected,
    Severity,
    TopicSpec,
    return_topic,
)
from reliamq_kafka.catalog.internal_topics import DEAD_LETTERS_TOPIC, GROUPS_TOPIC
from reliamq_kafka.consuming.window import MAX_BUFFERED_RECORDS
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import group_id, open_admin
from tests.backends.all.test_external_topics import book_through_kills, invoice, letters
from tests.backends.kafka.conftest import delete_topic, wait_for_partitions, without_single_node_findings
from tests.backends.kafka.owner import KafkaOwner, open_owner, wait_for_leaders
from tests.backends.kafka.test_permissions import ROLES, grant_only, url  # noqa: F401  # url is a fixture
from tests.support.broker_app import Broker, make_app, running_worker
from tests.support.docs import titled
from tests.support.external_topics import Invoice, Record
from tests.support.installing import kafka_jars, program
from tests.support.servers.kafka import JAVA_OPTIONS, KafkaCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]
MEBIBYTE = 1024 * 1024


@pytest.fixture
def topic() -> str:
    return f"external-{uuid.uuid4()}"


@pytest.fixture
def app(broker: Broker, tmp_path: Path) -> Reliamq:
    return make_app(broker, tmp_path, partitions=1, trim_interval_seconds=0.2)


def collect_messages(app: Reliamq, topic: str, external: Plain | None = None, **options: Any) -> list[Message]:
    """Declare an external topic with these options, and return the list to which its handler appends."""
    invoices = app.topic(topic, Invoice, external=external or Plain(), **options)
    seen = list[Message]()

    @app.handler(invoices, group="g", effects="repeatable")
    async def book(invoice: Invoice, delivery: Delivery) -> None:
        seen.append(delivery.message)

    return seen


def numbers(messages: Sequence[Message]) -> list[int]:
    return [json.loads(message.body)["number"] for message in messages]


def large_invoice(number: int, size: int) -> Record:
    return Record(invoice(number).body + b" " * size, "ada")


# --- declaring and auditing -------------------------------------------------------------------------------------------


def findings_by_setting(topic: str, findings: Sequence[Finding]) -> dict[str, tuple[Severity, str]]:
    return {
        finding.setting: (finding.severity, finding.promise)
        for finding in findings
        if finding.subject == f"topic {topic}"
    }


@pytest.mark.full
@pytest.mark.parametrize(
    ("configs", "named"),
    [
        (
            {"cleanup.policy": "compact,delete", "retention.bytes": "1000000"},
            ["cleanup.policy", "retention.ms", "retention.bytes"],
        ),
        pytest.param({}, ["retention.ms"], marks=pytest.mark.soak),
        pytest.param({"cleanup.policy": "compact"}, ["cleanup.policy"], marks=pytest.mark.soak),
        pytest.param({"retention.ms": "-1"}, [], marks=pytest.mark.soak),
    ],
)
async def test_startup_warns_about_each_config_that_deletes_unread_records(
    app: Reliamq, kafka: KafkaCluster, topic: str, configs: dict[str, str], named: list[str], caplog: Any
) -> None:
    collect_messages(app, topic)

    async with open_owner(kafka, topic, configs), app:
        findings = await app.audit()

    findings = without_single_node_findings(app.backend.settings, findings)
    assert findings_by_setting(topic, findings) == dict.fromkeys(named, (Severity.RISKS, "C13"))
    assert all(f"topic {topic}: {setting} is" in caplog.text for setting in named)
    assert not any("adopt" in finding.fix for finding in findings)


@pytest.mark.soak
async def test_an_external_topic_with_a_single_replica_prevents_startup(
    app: Reliamq, kafka: KafkaCluster, topic: str
) -> None:
    """S3"""
    collect_messages(app, topic)
    async with KafkaOwner(kafka, topic, 1).admin() as admin:
        await admin.create_topics([NewTopic(topic, 1, 1)])

    with pytest.raises(DurabilityError, match=f"topic {topic}: it has only one replica"):
        async with app:
            pass


@pytest.mark.soak
async def test_a_missing_external_topic_is_an_error_and_nothing_is_created(
    app: Reliamq, settings: KafkaSettings, topic: str
) -> None:
    collect_messages(app, topic)

    with pytest.raises(ConfigurationError, match=f"has no topic '{topic}'.*have its owner create"):
        await app.declare()

    async with open_admin(settings) as admin:
        assert await admin.partition_counts([topic, return_topic(topic)]) == {}


@pytest.mark.soak
async def test_new_groups_start_at_the_earliest_or_latest_offset(
    app: Reliamq, kafka: KafkaCluster, settings: KafkaSettings, topic: str
) -> None:
    """C9"""
    external = app.topic(topic, Invoice, external=Plain()).reader.for_backend()
    groups = GroupSpec("early"), GroupSpec("late", start="latest")

    async with open_owner(kafka, topic, partitions=1) as owner, app.backend.storage() as storage:
        await owner.write([invoice(1), invoice(2)])
        await storage.declare([TopicSpec(topic, groups, foreign=external)])

    async with open_admin(settings) as admin:
        assert [await admin.committed(group_id(topic, group.name), topic, [0]) for group in groups] == [{0: 0}, {0: 2}]


@pytest.mark.soak
@pytest.mark.usefixtures("kafka_connections_closed")
async def test_a_worker_needs_only_permission_to_read_the_topic_and_its_configs(
    kafka: KafkaCluster,
    settings: KafkaSettings,
    url: str,  # noqa: F811  # the fixture
    topic: str,
    caplog: Any,
) -> None:
    app = Reliamq(Settings(broker=url))
    retry_topic = return_topic(topic)
    seen = collect_messages(app, topic)
    own = [permission for role in ("declarer", "worker", "retry scheduler") for permission in ROLES[role]]
    external = [("Read", f"topic {topic}"), ("DescribeConfigs", f"topic {topic}"), ("Read", f"group g@{topic}")]
    permissions = {(permission, resource.replace("mail@", "g@")) for permission, resource in own} | {
        ("Create", f"topic {internal}") for internal in (DEAD_LETTERS_TOPIC, GROUPS_TOPIC)
    }
    await grant_only(settings, [*permissions, *external], retry_topic)

    async with open_owner(kafka, topic) as owner, app, running_worker(app):
        await owner.write([invoice(1)])
        await eventually(lambda: numbers(seen) == [1])

    assert f"Write on topic '{topic}'" not in caplog.text


# --- reading ----------------------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_compressed_large_and_unusual_records_block_nothing(
    app: Reliamq, kafka: KafkaCluster, topic: str
) -> None:
    """C11"""
    seen = collect_messages(app, topic)
    headers = [("none", None), ("ce_id", b"\xff"), ("reliamq_long", b"x" * 5000)]

    async with open_owner(kafka, topic, {"max.message.bytes": str(4 * MEBIBYTE)}) as owner:
        for number, codec in enumerate(("gzip", "snappy", "lz4", "zstd")):
            await owner.write([large_invoice(number, 1000)], compression_type=codec)
        await owner.write([large_invoice(4, 3 * MEBIBYTE), Record(b"x" * 3 * MEBIBYTE, "ada")])
        async with owner.producer() as producer:
            await producer.send_and_wait(topic, None, b"ada")
            await producer.send_and_wait(topic, invoice(5).body, b"ada", timestamp_ms=86_400_000, headers=headers)
        async with app, running_worker(app):
            await eventually(lambda: numbers(seen) == [0, 1, 2, 3, 4, 5])
            dead = await letters(app, topic, 2)

    assert seen[-1].headers == {"none": "", "ce_id": "\\xff", "reliamq_long": "x" * 5000}
    assert (seen[-1].key, seen[-1].time.isoformat()) == (b"ada", "1970-01-02T00:00:00+00:00")
    assert seen[-1].id == "2/7/86400000/cefd990d"  # existing inbox rows have this format
    assert sorted(len(letter.message.body) for letter in dead) == [0, 3 * MEBIBYTE]
    assert findings_by_setting(topic, await app.audit())["max.message.bytes"] == (Severity.NOTE, "C13")


@pytest.mark.soak
async def test_tombstones_can_be_skipped_as_documented(app: Reliamq, kafka: KafkaCluster, topic: str) -> None:
    seen = collect_messages(app, topic, Plain(id=InBody("number"), key=InBody("account")), unknown="pass")

    async with open_owner(kafka, topic) as owner, owner.producer() as producer, app, running_worker(app):
        await producer.send_and_wait(topic, None, b"ada")
        await owner.write([invoice(1)])
        await eventually(lambda: numbers(seen) == [1])

    async with app.dead_letters() as queue:
        assert not await queue.list(topic=topic)


@pytest.mark.soak
async def test_a_retry_blocks_only_records_with_the_same_key_in_the_body(
    app: Reliamq, kafka: KafkaCluster, topic: str
) -> None:
    """C3: all records have the same key."""
    invoices = app.topic(topic, Invoice, external=Plain(key=InBody("account")))
    seen = list[int]()

    @app.handler(invoices, group="g", effects="repeatable")
    async def book(invoice: Invoice) -> None:
        if invoice.number == 1 and 3 not in seen:
            raise RetryAfter(timedelta(seconds=0.5))
        seen.append(invoice.number)

    async with open_owner(kafka, topic) as owner, app, running_worker(app):
        await owner.write([Record(record.body, "same") for record in (invoice(1), invoice(2), invoice(3, "bob"))])
        await eventually(lambda: len(seen) == 3)

    assert seen == [3, 1, 2]


@pytest.mark.soak
async def test_a_long_retry_of_a_record_too_large_for_the_return_topic_is_non_blocking(
    app: Reliamq, kafka: KafkaCluster, topic: str
) -> None:
    """C6"""
    invoices = app.topic(topic, Invoice, external=Plain())
    seen = list[tuple[int, int]]()

    @app.handler(invoices, group="g", effects="repeatable")
    async def book(invoice: Invoice, delivery: Delivery) -> None:
        if (invoice.number, delivery.attempt) == (1, 1):
            raise RetryAfter(timedelta(seconds=31))
        seen.append((invoice.number, delivery.attempt))

    async with open_owner(kafka, topic, {"max.message.bytes": str(4 * MEBIBYTE)}) as owner, app, running_worker(app):
        await owner.write([large_invoice(1, 3 * MEBIBYTE), invoice(2)])
        await eventually(lambda: len(seen) == 2, 100)

    assert seen == [(2, 1), (1, 2)]


@pytest.mark.soak
async def test_the_same_offset_in_a_recreated_topic_gets_a_different_id(
    app: Reliamq, kafka: KafkaCluster, settings: KafkaSettings, topic: str
) -> None:
    """I1: even if the external producer gives all records the same timestamp."""
    seen = collect_messages(app, topic)
    now = int(time.time() * 1000)

    for number in (1, 2):
        async with (
            open_owner(kafka, topic, partitions=1) as owner,
            owner.producer() as producer,
            app,
            running_worker(app),
        ):
            await producer.send_and_wait(topic, invoice(number).body, timestamp_ms=now)
            await eventually(lambda: number in numbers(seen))  # noqa: B023
        async with open_admin(settings) as admin:
            await delete_topic(admin, topic)

    assert len({message.id for message in seen}) == len(seen) == 2


@pytest.mark.soak
async def test_a_running_worker_reads_an_added_partition_from_its_first_record(
    app: Reliamq, kafka: KafkaCluster, topic: str
) -> None:
    seen = collect_messages(app, topic)

    async with open_owner(kafka, topic, partitions=1) as owner, owner.admin() as admin, app, running_worker(app):
        await owner.write([invoice(1)])
        await eventually(lambda: numbers(seen) == [1])
        await admin.create_partitions({topic: NewPartitions(2)})
        async with open_admin(app.backend.settings) as observer:
            await wait_for_partitions(observer, topic, 2)
        async with owner.producer() as producer:
            await producer.send_and_wait(topic, invoice(2).body, partition=1)
        await eventually(lambda: numbers(seen) == [1, 2])


# --- retention --------------------------------------------------------------------------------------------------------


async def remove_before(settings: KafkaSettings, topic: str, offset: int) -> None:
    """Delete records as Kafka's retention would."""
    async with open_admin(settings) as admin:
        await admin.delete_before(topic, {0: offset})


@pytest.mark.soak
async def test_a_starting_worker_logs_the_unread_records_that_were_deleted(
    app: Reliamq, kafka: KafkaCluster, settings: KafkaSettings, topic: str, caplog: Any
) -> None:
    seen = collect_messages(app, topic)

    async with open_owner(kafka, topic, partitions=1) as owner:
        async with app:
            await owner.write([invoice(number) for number in range(5)])
            await remove_before(settings, topic, 3)
            assert [group.unfinished for group in (await app.status()).groups or () if group.topic == topic] == [2]
        async with app, running_worker(app):
            await eventually(lambda: numbers(seen) == [3, 4])

    assert f"group g@{topic}: its committed offset is 3 messages before the start of the log" in caplog.text
    assert f"group g@{topic}, partition 0: the records from 0 to 2 were removed" in caplog.text


@pytest.mark.soak
async def test_a_running_worker_logs_the_records_that_retention_deleted_and_continues(
    app: Reliamq, kafka: KafkaCluster, settings: KafkaSettings, topic: str, caplog: Any
) -> None:
    invoices = app.topic(topic, Invoice, external=Plain())
    seen = list[int]()
    removed = anyio.Event()
    last = 6 * MAX_BUFFERED_RECORDS  # more than a worker and its client fetch ahead

    @app.handler(invoices, group="g", effects="repeatable")
    async def book(invoice: Invoice) -> None:
        seen.append(invoice.number)
        await removed.wait()

    async with open_owner(kafka, topic, partitions=1) as owner:
        await owner.write([large_invoice(number, 300) for number in range(last + 1)])
        async with app, running_worker(app):
            await eventually(lambda: seen == [0])
            await remove_before(settings, topic, last)
            removed.set()
            await eventually(lambda: last in seen)

    errors = [
        record.getMessage() for record in caplog.records if record.levelname == "ERROR" and topic in record.getMessage()
    ]
    missed = f"the records from {len(seen) - 1} to {last - 1} were removed before the group consumed them"
    assert errors == [f"group g@{topic}, partition 0: {missed}"]


@pytest.mark.soak
async def test_a_managed_topic_that_becomes_external_is_neither_trimmed_nor_written_to(
    app: Reliamq, broker: Broker, kafka: KafkaCluster, tmp_path: Path, topic: str
) -> None:
    """This includes replaying a dead letter from before the change."""
    before = make_app(broker, tmp_path, partitions=1)
    owner = KafkaOwner(kafka, topic, 1)

    @before.handler(before.topic(topic, Invoice, retention=timedelta(0)), group="g", effects="repeatable")
    async def book(invoice: Invoice) -> None: ...

    async with before, running_worker(before):
        await owner.write(written := [invoice(1)])
        dead = await letters(before, topic, 1)
    seen = collect_messages(app, topic, retention=timedelta(0))

    async with app, running_worker(app), app.dead_letters() as queue:
        await queue.replay(dead)
        await eventually(lambda: numbers(seen) == [1])
        await anyio.sleep(3)  # many intervals of trimming

    assert await owner.read() == written


# --- publishing -------------------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_an_external_topic_without_groups_accepts_messages_up_to_its_size_limit(
    app: Reliamq, kafka: KafkaCluster, topic: str
) -> None:
    """P3 P6"""
    invoices = app.topic(topic, Invoice, key=lambda invoice: invoice.account, external=Plain())

    async with open_owner(kafka, topic, {"max.message.bytes": "2000"}) as owner, app:
        await invoices.publish(Invoice(number=1, account="ada"), headers={"content-type": "application/json"})
        with pytest.raises(Rejected, match="over the limit of 2000"):
            await invoices.publish(Invoice(number=2, account="a" * 2000))

    assert await owner.read() == [Record(b'{"number":1,"account":"ada"}', "ada", {"content-type": "application/json"})]


# --- external clients-------------------------------------------------------------------------------------------------


class Order(BaseModel):
    number: int


@pytest.mark.full
async def test_workers_read_the_records_of_the_documented_plain_client(
    app: Reliamq, kafka: KafkaCluster, topic: str, capsys: pytest.CaptureFixture[str]
) -> None:
    invoices = collect_messages(app, topic)
    orders = list[tuple[str, int]]()
    names = dict[str, Any]()
    client = (
        titled("brokers/kafka.md", "plain_client.py").replace("invoices", topic).replace("orders", f"{topic}.orders")
    )
    exec(client, names)  # noqa: S102  # the manual's own example

    @app.handler(app.topic(f"{topic}.orders", Order), group="g", effects="repeatable")
    async def take(order: Order, delivery: Delivery) -> None:
        orders.append((delivery.message.id, order.number))

    async with open_owner(kafka, topic, partitions=1), app, running_worker(app):
        await names["write_and_read"](",".join(kafka.addresses))
        await eventually(lambda: (numbers(invoices), orders) == ([1], [("/shop 17", 17)]))

    assert capsys.readouterr().out == '{"number": 1, "account": "ada"}\n'


async def java(kafka: KafkaCluster, command: str, topic: str, count: int) -> list[bytes]:
    """Run `Invoices.java`, and return the invoices that it prints."""
    source = Path(__file__).with_name("Invoices.java")
    start = [
        program("java", "java"),
        *JAVA_OPTIONS,
        "-cp",
        f"{kafka_jars()}/*",
    ]
    done = await anyio.run_process([*start, source, command, ",".join(kafka.addresses), topic, str(count)], check=False)
    assert done.returncode == 0, done.stderr.decode()
    return [line for line in done.stdout.splitlines() if line.startswith(b"{")]


@pytest.mark.soak
async def test_killed_workers_book_a_java_clients_invoices_once_and_in_order_without_affecting_it(
    broker: Broker, kafka: KafkaCluster, tmp_path: Path, topic: str
) -> None:
    """C2 C3 I1: the client writes in transactions, with every codec."""
    count = 1500
    owner = KafkaOwner(kafka, topic, 3)
    read = list[bytes]()
    await java(kafka, "create", topic, len(owner.parts))
    await wait_for_leaders(kafka, topic)
    settings = await owner.settings()

    async def read_in_java() -> None:
        read.extend(await java(kafka, "read", topic, count))

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(read_in_java)
        booked = await book_through_kills(broker, owner, tmp_path, 4, count, lambda: java(kafka, "write", topic, count))

    written = sorted(invoice(number, f"a{number % 7}").body for number in range(count))
    assert sorted(booked, key=lambda number: number % 7) == sorted(range(count), key=lambda number: number % 7)
    assert sorted(read) == sorted(record.body for record in await owner.read()) == written
    assert await owner.settings() == settings
