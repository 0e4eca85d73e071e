"""Running processes declare a wiped broker again, and report the loss (S5)."""

from __future__ import annotations

import logging
import time
import uuid
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from urllib.parse import urlsplit

import anyio
import pytest

from reliamq.spi import (
    Ack,
    BrokerUnavailable,
    Confirmation,
    Durability,
    GroupSpec,
    Outcome,
    Publisher,
    Rejection,
    RejectionReason,
    TopicSpec,
)
from reliamq_rabbitmq.backend import RabbitmqBackend
from reliamq_rabbitmq.catalog.topology import count_partitions
from reliamq_rabbitmq.storage import RabbitmqStorage
from reliamq_rabbitmq.wire.connection import open_connection
from tests.backends.rabbitmq.conftest import LEASE, deadline, drain, message
from tests.support.servers.cluster import free_ports
from tests.support.servers.proxy import Proxy
from tests.support.servers.restorable_rabbitmq import RestorableRabbitmq, run_restorable_rabbitmq
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.xdist_group("rabbitmq-restore")]
PORTS = range(11_000, 12_000)


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RestorableRabbitmq]:
    with run_restorable_rabbitmq(tmp_path_factory.mktemp("rabbitmq")) as running:
        yield running


@pytest.fixture
def backend(broker: RestorableRabbitmq) -> RabbitmqBackend:
    return RabbitmqBackend(broker.url, {"partitions": 1, "request_timeout_seconds": 60})


async def declare(backend: RabbitmqBackend, *groups: str, durability: Durability = Durability.FSYNCED) -> str:
    topic = f"test-{uuid.uuid4()}"
    async with backend.storage() as storage:
        await storage.declare([TopicSpec(topic, tuple(map(GroupSpec, groups)), durability)])
    return topic


async def publish_until_confirmed(publisher: Publisher, topic: str, text: str, seconds: float = 30) -> None:
    outcome = None

    async def is_confirmed() -> bool:
        nonlocal outcome
        try:
            (outcome,) = await publisher.send([message(topic, text)], deadline=time.monotonic() + seconds)
        except BrokerUnavailable as error:
            outcome = error
        return isinstance(outcome, Confirmation)

    await eventually(is_confirmed, describe=lambda: outcome)


async def send_after_wipe(publisher: Publisher, topic: str) -> Outcome:
    """Return the outcome of a message, after another has shown the publisher that the topic is gone."""
    (first,) = await publisher.send([message(topic, "first")], deadline=deadline())
    assert not isinstance(first, Confirmation)

    (second,) = await publisher.send([message(topic, "second")], deadline=deadline())
    return second


def loss_reports(caplog: pytest.LogCaptureFixture, topic: str) -> list[str]:
    errors = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
    return [error for error in errors if topic in error and "reliamq reconcile --repair --since" in error]


async def test_a_worker_declares_a_wiped_broker_again(
    broker: RestorableRabbitmq, backend: RabbitmqBackend, caplog: pytest.LogCaptureFixture
) -> None:
    topic = await declare(backend, "g")
    bodies: list[bytes] = []

    async def work() -> None:
        while True:
            with suppress(BrokerUnavailable):
                deliveries = await consumer.receive(10, max_bytes=1 << 20, wait=timedelta(seconds=1))
                await consumer.settle([Ack(delivery) for delivery in deliveries])
                bodies.extend(delivery.message.body for delivery in deliveries)

    async with (
        backend.subscription(topic, "g", lease=LEASE) as consumer,
        RabbitmqBackend(broker.url).publisher() as other_process,
        anyio.create_task_group() as tasks,
    ):
        tasks.start_soon(work)
        await publish_until_confirmed(other_process, topic, "before")
        await eventually(lambda: b"before" in bodies)

        await anyio.to_thread.run_sync(broker.wipe)
        await publish_until_confirmed(other_process, topic, "after")
        await eventually(lambda: b"after" in bodies)
        tasks.cancel_scope.cancel()

    assert len(loss_reports(caplog, topic)) == 1


async def test_a_publisher_declares_a_wiped_broker_again_with_all_its_groups(
    broker: RestorableRabbitmq, backend: RabbitmqBackend, caplog: pytest.LogCaptureFixture
) -> None:
    topic = await declare(backend, "first", "g")

    async with backend.publisher() as publisher:
        await publish_until_confirmed(publisher, topic, "before")
        await anyio.to_thread.run_sync(broker.wipe)
        await publish_until_confirmed(publisher, topic, "after")

    assert [stored.body for stored in await drain(backend.settings, topic, 1)] == [b"after"]
    assert len(loss_reports(caplog, topic)) == 1


async def test_a_topic_is_declared_again_although_that_takes_longer_than_each_deadline(
    broker: RestorableRabbitmq, backend: RabbitmqBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await declare(backend, "g")
    await anyio.to_thread.run_sync(broker.wipe)
    declare_topics = RabbitmqStorage.declare

    async def declare_slowly(storage: RabbitmqStorage, topics: list[TopicSpec]) -> object:
        await anyio.sleep(3)
        return await declare_topics(storage, topics)

    monkeypatch.setattr(RabbitmqStorage, "declare", declare_slowly)
    async with backend.publisher() as publisher:
        await publish_until_confirmed(publisher, topic, "after", seconds=2)


async def test_a_replicated_topic_is_not_declared_again_on_a_single_node(
    broker: RestorableRabbitmq, backend: RabbitmqBackend
) -> None:
    """The first node of a rebuilt cluster would get the only member of each queue."""
    topic = await declare(backend, "g", durability=Durability.REPLICATED)
    await anyio.to_thread.run_sync(broker.wipe)

    async with backend.publisher() as publisher:
        outcome = await send_after_wipe(publisher, topic)

    assert isinstance(outcome, Rejection)
    assert not outcome.reason.judges_message, "a relay keeps the row"
    assert "nodes is 1" in outcome.detail
    async with open_connection(backend.settings, "test") as connection:
        assert await count_partitions(connection, backend.settings, topic, "g") == 0


async def test_remembered_groups_are_not_declared_again_on_a_single_node(
    broker: RestorableRabbitmq, backend: RabbitmqBackend
) -> None:
    """After a wipe, a running application also declares the groups of other services, through the storage."""
    topic = await declare(backend, "g", durability=Durability.REPLICATED)
    await anyio.to_thread.run_sync(broker.wipe)

    async with backend.storage() as storage:
        with pytest.raises(BrokerUnavailable, match="nodes is 1"):
            await storage.declare([TopicSpec(topic, (GroupSpec("g"), GroupSpec("other")), Durability.REPLICATED)])

    async with open_connection(backend.settings, "test") as connection:
        assert await count_partitions(connection, backend.settings, topic, "other") == 0


@pytest.fixture
def management(broker: RestorableRabbitmq) -> Iterator[Proxy]:
    with Proxy(free_ports(1, PORTS)[0], urlsplit(broker.cluster.management_url).port) as proxy:
        yield proxy


@pytest.mark.parametrize(
    ("durability", "was_readable", "waits", "warns"),
    [
        (Durability.REPLICATED, True, True, False),
        (Durability.REPLICATED, False, False, True),
        (Durability.FSYNCED, True, False, False),
    ],
)
async def test_an_unknown_number_of_nodes_does_not_count_as_enough(
    broker, management, caplog, durability, was_readable, waits, warns
):
    """The management API may be on a node that joins the rebuilt cluster last."""
    options = {"partitions": 1, "replicas": 1, "management_url": f"http://127.0.0.1:{management.listen}"}
    backend = RabbitmqBackend(broker.cluster.url, {**options, "request_timeout_seconds": 60})
    topic = await declare(backend, "g", durability=durability)
    if not was_readable:
        management.refuse()
    async with backend.storage() as storage:  # as at startup
        await storage.audit([TopicSpec(topic, (GroupSpec("g"),), durability)])

    management.refuse()
    await anyio.to_thread.run_sync(broker.wipe)

    async with backend.publisher() as publisher:
        if waits:
            outcome = await send_after_wipe(publisher, topic)
            assert isinstance(outcome, Rejection)
            assert not outcome.reason.judges_message, "a relay keeps the row"
            assert "the number of nodes is unknown" in outcome.detail
        else:
            await publish_until_confirmed(publisher, topic, "after")

    async with open_connection(backend.settings, "test") as connection:
        assert await count_partitions(connection, backend.settings, topic, "g") == (0 if waits else 1)
    assert ("may get too few replicas" in caplog.text) == warns


async def test_a_node_without_its_metadata_store_is_unavailable_and_has_lost_nothing(broker, backend, caplog):
    """After a full disk has stopped Khepri, a node reports every exchange and queue as missing."""
    async with backend.publisher() as publisher:
        first, second = [await declare(backend, "g") for _ in range(2)]  # so that the publisher has to look them up
        await publish_until_confirmed(publisher, first, "before")
        with broker.without_metadata_store():
            (outcome,) = await publisher.send([message(second, "during")], deadline=deadline())
        await publish_until_confirmed(publisher, second, "after")

    assert loss_reports(caplog, second) == []
    assert outcome.reason is RejectionReason.UNAVAILABLE
    assert "metadata store" in outcome.detail
