"""Running workers, publishers and relays declare their topics again on a cluster that has lost them."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import anyio
import pytest
from aiokafka.admin import NewTopic

from reliamq import Plain, Reliamq, outbox
from reliamq.settings import Settings
from reliamq.spi import Durability, GroupSpec, TopicSpec
from reliamq_kafka.backend import KafkaBackend
from reliamq_kafka.wire.admin import open_admin
from tests.backends.kafka.conftest import delete_topic
from tests.support.broker_app import Order, running_worker
from tests.support.servers.restorable_kafka import RestorableKafka, run_restorable_kafka
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("wiped-kafka"), pytest.mark.full]

TIMEOUT = timedelta(seconds=TIMEOUT_SECONDS)


@pytest.fixture(scope="module")
def shared_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RestorableKafka]:
    with run_restorable_kafka(tmp_path_factory.mktemp("kafka")) as running:
        yield running


@pytest.fixture
def server(shared_server: RestorableKafka) -> RestorableKafka:
    shared_server.clear()
    return shared_server


def make_app(server: RestorableKafka, database: str | None = None) -> Reliamq:
    return Reliamq(Settings(broker=server.url, database=database, durability=Durability.DEVELOPMENT))


def order(number: int) -> Order:
    return Order(number=number, account=f"account {number}")


def make_worker(server: RestorableKafka, topic: str, **options: object) -> tuple[Reliamq, set[int]]:
    """Return an application that consumes a topic, and the numbers of the orders that it has handled."""
    app = make_app(server)
    handled: set[int] = set()

    @app.handler(app.topic(topic, Order, **options), group="g", effects="repeatable")
    async def handle(order: Order) -> None:
        handled.add(order.number)

    return app, handled


async def wait_for_empty_outbox(app: Reliamq) -> None:
    """Ask only the outbox, because `app.status()` raises while a topic that was declared again has no leader."""
    async with app.outbox_store() as store:

        async def is_empty() -> bool:
            return not (await store.status()).waiting

        await eventually(is_empty)


async def test_workers_publishers_and_relays_declare_a_wiped_cluster_again(
    server: RestorableKafka, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Each of them is the only process that knows its topic. The consumers of two topics start only afterwards."""
    worker, consumed = make_worker(server, "consumed")
    late_workers = [make_worker(server, topic) for topic in ("published", "relayed")]
    for late_worker, _ in late_workers:
        await late_worker.declare()

    publisher = make_app(server)
    published = publisher.topic("published", Order)
    relay = make_app(server, f"sqlite:///{tmp_path}/shop.db")
    relayed = relay.topic("relayed", Order)
    stop = anyio.Event()

    async with worker, running_worker(worker), publisher, relay, anyio.create_task_group() as tasks:
        tasks.start_soon(relay.run_relay, stop)
        await worker.topics["consumed"].publish(order(0))
        await published.publish(order(0))
        await eventually(lambda: consumed == {0})

        await anyio.to_thread.run_sync(server.wipe)

        async with relay.transaction() as session:
            outbox.add(session, relayed, order(1))
        await published.publish(order(1), deadline=TIMEOUT)
        await worker.topics["consumed"].publish(order(1), deadline=TIMEOUT)
        await eventually(lambda: consumed == {0, 1})

        await wait_for_empty_outbox(relay)
        stop.set()

    assert "rejected" not in caplog.text

    for late_worker, handled in late_workers:
        async with late_worker, running_worker(late_worker):
            await eventually(lambda: handled == {1})  # noqa: B023

    errors = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    for topic in ("consumed", "published", "relayed"):
        assert any(f"'{topic}'" in text and "reconcile --repair" in text for text in errors)


async def test_a_loss_is_reported_if_a_declaration_finds_it_before_the_periodic_check(server, caplog):
    backend = KafkaBackend(server.url)
    specs = [TopicSpec("declared-twice", (GroupSpec("g"),), Durability.DEVELOPMENT)]

    async with open_admin(backend.settings) as admin, backend.storage() as storage:
        await storage.declare(specs)
        await storage.declare(specs)
        assert "has lost data" not in caplog.text

        await delete_topic(admin, "declared-twice")
        await storage.declare(specs)
        await storage.declare(specs)

    assert caplog.text.count("topic 'declared-twice': the broker has lost data") == 1


@pytest.mark.soak
async def test_a_relay_keeps_the_rows_of_a_wiped_topic_that_it_cannot_declare(
    server: RestorableKafka, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    database = f"sqlite:///{tmp_path}/shop.db"
    worker, handled = make_worker(server, "unknown-to-the-relay")
    await worker.declare()
    writer = make_app(server, database)
    topic = writer.topic("unknown-to-the-relay", Order)
    relay = make_app(server, database)
    relay.topic("known-to-the-relay", Order)
    stop = anyio.Event()

    async with relay, anyio.create_task_group() as tasks:
        tasks.start_soon(relay.run_relay, stop)
        async with relay.transaction() as session:
            outbox.add(session, topic, order(0))
        await wait_for_empty_outbox(relay)
        await anyio.to_thread.run_sync(server.wipe)

        async with relay.transaction() as session:
            outbox.add(session, topic, order(1))
        await eventually(lambda: "lost its declaration" in caplog.text or "rejected" in caplog.text)
        assert "rejected" not in caplog.text

        async with worker, running_worker(worker):
            await eventually(lambda: handled == {1})
        stop.set()


async def test_a_worker_is_not_ready_while_its_external_topic_is_missing(server: RestorableKafka) -> None:
    settings = KafkaBackend(server.url).settings
    worker, handled = make_worker(server, "external", external=Plain())

    async with open_admin(settings) as admin:
        await admin.create(NewTopic("external", 1, 1))

        async with worker, running_worker(worker):
            await eventually(lambda: worker.health().ready)

            await delete_topic(admin, "external")
            await eventually(lambda: not worker.health().ready)
            assert await admin.partitions("external") is None

            await admin.create(NewTopic("external", 1, 1))
            await eventually(lambda: worker.health().ready)
            await worker.topics["external"].publish(order(1), deadline=TIMEOUT)
            await eventually(lambda: handled == {1})


@pytest.mark.soak
async def test_a_deleted_topic_is_declared_again_with_its_number_of_partitions(server: RestorableKafka) -> None:
    backend = KafkaBackend(server.url)

    async with open_admin(backend.settings) as admin, backend.storage() as storage:
        await admin.create(NewTopic("wide", 5, 1))
        await storage.declare([TopicSpec("wide", (GroupSpec("g"),), Durability.DEVELOPMENT)])

        async with backend.publisher():
            await delete_topic(admin, "wide")
            partitions = await admin.partitions("wide", timeout=TIMEOUT.total_seconds())

    assert len(partitions or ()) == 5


@pytest.mark.soak
async def test_a_group_that_is_newer_than_a_restored_snapshot_is_declared_again(
    server: RestorableKafka, caplog: pytest.LogCaptureFixture
) -> None:
    publisher = make_app(server)
    topic = publisher.topic("older-than-its-group", Order)
    await publisher.declare()
    server.snapshot()
    worker, handled = make_worker(server, topic.name)

    async with worker, running_worker(worker):
        await anyio.to_thread.run_sync(server.restore)
        await eventually(lambda: "its groups ['g'] are no longer declared" in caplog.text)
        await eventually(lambda: "are declared again" in caplog.text)

        async with publisher:
            await topic.publish(order(1), deadline=TIMEOUT)
        await eventually(lambda: handled == {1})
