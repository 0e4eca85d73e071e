"""Declaring creates durable queues, and reports existing ones that differ without changing them (S1 C9)."""

from __future__ import annotations

import asyncio
import time
import uuid
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any
from unittest.mock import AsyncMock

import aio_pika
import anyio
import pytest

from reliamq.runtime.tasks import run_concurrently
from reliamq.spi import BrokerUnavailable, Confirmation, GroupSpec, NotPermitted, Rejection, Severity, TopicSpec
from reliamq_rabbitmq.catalog.names import ledger_queue, partition_queue, quorum_arguments
from reliamq_rabbitmq.catalog.propagation import BINDING_PROPAGATION_SECONDS
from reliamq_rabbitmq.catalog.topology import count_partitions, open_topology
from reliamq_rabbitmq.consuming.subscription import open_subscription
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.storage import RabbitmqStorage, open_storage
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import open_connection
from tests.backends.rabbitmq.conftest import (
    LEASE,
    PARTITIONS,
    deadline,
    declare,
    delete_queue,
    describe_queue,
    drain,
    message,
    settings_for,
)
from tests.backends.rabbitmq.passive_declares import imitate_version
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]


def spec(topic: str, *groups: str, **fields: Any) -> TopicSpec:
    return TopicSpec(topic, tuple(GroupSpec(group) for group in groups), **fields)


async def test_a_partition_is_a_durable_quorum_queue_on_all_nodes_that_drops_nothing(
    rabbitmq: RabbitmqCluster, topic: str
) -> None:
    """S1"""
    for name in (
        partition_queue(topic, "g", 0),
        partition_queue(topic, "g", PARTITIONS - 1),
        ledger_queue(topic, "g", 0),
    ):
        queue = describe_queue(rabbitmq, name)
        assert (queue["type"], queue["durable"], queue["auto_delete"]) == ("quorum", True, False)
        assert len(queue["members"]) == queue["arguments"]["x-quorum-initial-group-size"] == rabbitmq.size
        assert queue["arguments"]["x-overflow"] == "reject-publish"
        assert queue["arguments"]["x-single-active-consumer"] is True
        assert queue["arguments"]["x-delivery-limit"] > 1_000_000
        assert not queue["arguments"].keys() & {"x-max-length", "x-message-ttl", "x-expires"}


@pytest.mark.full
async def test_concurrent_declarations_create_one_topic_without_duplicate_routes(
    settings: RabbitmqSettings,
) -> None:
    """S1"""
    topic = f"test-{uuid.uuid4()}"
    sizes: list[str] = []

    async def is_declared(limit: int) -> bool:
        """RabbitMQ sometimes fails a concurrent declaration with INTERNAL_ERROR. An application then retries too."""
        try:
            async with open_storage(settings) as storage:
                findings = await storage.declare([spec(topic, "g", max_message_bytes=limit)])
        except BrokerUnavailable as error:
            if "INTERNAL_ERROR" not in str(error):
                raise
            return False

        sizes.extend(finding.found for finding in findings if finding.setting == "max_message_bytes")
        return True

    async with anyio.create_task_group() as tasks:
        for number in range(6):
            tasks.start_soon(eventually, partial(is_declared, 1000 + number))
    async with open_publisher(settings) as publisher:
        (outcome,) = await publisher.send([message(topic, "one")], deadline=deadline())

    assert isinstance(outcome, Confirmation)
    assert len(set(sizes)) == 1, "the declarations saw different limits"
    assert len(sizes) == 5
    assert len(await drain(settings, topic, 1)) == 1


@pytest.mark.full
async def test_processes_that_start_together_declare_new_topics_without_an_error(
    settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """RabbitMQ closes a connection that consumes from a queue while another process is still creating it."""
    monkeypatch.setattr(RabbitmqStorage, "_take_inventory", AsyncMock(return_value=None))  # it would spread the starts
    delays = (0, 0.005, 0.01, 0.02, 0.04)
    barrier = asyncio.Barrier(len(delays))

    async def declare_topics(delay: float) -> None:
        async with open_storage(settings) as storage:
            for number in range(10):
                await barrier.wait()
                await asyncio.sleep(delay)
                assert not await storage.declare([spec(f"new-{number}")])

    await run_concurrently(map(declare_topics, delays))


@pytest.mark.full
async def test_concurrent_declarations_agree_on_the_partition_count(
    settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """S1 C1: messages would stay forever in a partition that only one process knows."""
    topic = f"test-{uuid.uuid4()}"
    slow = settings.model_copy(update={"lanes": 2})
    counted = anyio.Event()
    first_is_done = anyio.Event()

    async def count(connection: Connection, requested: RabbitmqSettings, *names: str) -> int:
        partitions = await count_partitions(connection, requested, *names)
        if requested is slow:  # its count is stale when it continues
            counted.set()
            await first_is_done.wait()
        return partitions

    monkeypatch.setattr("reliamq_rabbitmq.storage.count_partitions", count)
    async with open_storage(slow) as second, anyio.create_task_group() as tasks:
        tasks.start_soon(second.declare, [spec(topic, "g")])
        await counted.wait()
        async with open_storage(settings.model_copy(update={"lanes": 4})) as first:
            assert not await first.declare([spec(topic, "g")])
        first_is_done.set()

    async with open_connection(settings, "count") as connection:
        assert await count_partitions(connection, settings, topic, "g") == 4


@pytest.mark.full
async def test_an_interrupted_declaration_is_completed_by_the_next(
    rabbitmq: RabbitmqCluster,
    settings: RabbitmqSettings,
) -> None:
    """S1: until then, publishing is rejected."""
    topic = f"test-{uuid.uuid4()}"
    async with open_connection(settings, "half") as connection, open_topology(connection, settings) as topology:
        await topology.declare_topic(topic)
        await topology.declare_partition_count(topic, "g", PARTITIONS)
        await topology.declare_queues({partition_queue(topic, "g", 1): quorum_arguments(settings.replicas)})
    rabbitmq.synchronize()

    async with open_publisher(settings) as publisher:
        (outcome,) = await publisher.send([message(topic, "early")], deadline=deadline())
        assert isinstance(outcome, Rejection)
    async with open_storage(settings) as storage:
        assert not await storage.declare([spec(topic, "g")])
    async with open_publisher(settings) as publisher:
        outcomes = await publisher.send(
            [message(topic, f"{number}", f"k{number}") for number in range(20)], deadline=deadline()
        )

    assert {type(outcome) for outcome in outcomes} == {Confirmation}
    assert len(await drain(settings, topic, 20)) == 20


@pytest.mark.full
async def test_a_higher_partition_count_is_reported_and_changes_nothing(settings: RabbitmqSettings, topic: str) -> None:
    """S1"""
    wider = settings.model_copy(update={"lanes": 8})
    async with open_storage(wider) as storage:
        (finding,) = await storage.declare([spec(topic, "g")])

    assert (finding.severity, finding.setting, finding.found, finding.required) == (Severity.NOTE, "lanes", "2", "8")
    async with open_connection(settings, "count") as connection:
        assert await count_partitions(connection, settings, topic, "g") == PARTITIONS


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param(None, id="classic"),
        pytest.param({"x-queue-type": "quorum"}, id="without a single consumer", marks=pytest.mark.full),
        pytest.param({"x-queue-type": "quorum", "x-max-length": 10}, id="bounded", marks=pytest.mark.full),
    ],
)
async def test_an_existing_queue_with_other_arguments_is_reported_and_left_unchanged(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, arguments: dict[str, Any] | None
) -> None:
    """S1 S3"""
    topic = f"test-{uuid.uuid4()}"
    name = partition_queue(topic, "g", 0)
    async with await aio_pika.connect(rabbitmq.amqp_url()) as connection:
        await (await connection.channel()).declare_queue(name, durable=True, arguments=arguments)
    async with open_storage(settings) as storage:
        findings = await storage.declare([spec(topic, "g")])

    assert [(finding.severity, topic in finding.subject) for finding in findings] == [(Severity.LOSES, True)]
    assert name.partition("@")[2] in str(findings[0]) or "queues" in findings[0].setting
    actual = describe_queue(rabbitmq, name)["arguments"]
    assert actual == (arguments or {"x-queue-type": "classic"})


@pytest.mark.full
async def test_a_new_group_receives_only_later_messages(settings: RabbitmqSettings) -> None:
    """C9"""
    topic = await declare(settings, "first")
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "before")], deadline=deadline())
        async with open_storage(settings) as storage:
            await storage.declare([spec(topic, "first", "g")])
        await publisher.send([message(topic, "after")], deadline=deadline())

    assert [incoming.body for incoming in await drain(settings, topic, 1)] == [b"after"]


@pytest.mark.full
async def test_a_deleted_partition_is_declared_again(rabbitmq: RabbitmqCluster, settings: RabbitmqSettings) -> None:
    """S1: a missing queue must not change the group's partition count."""
    wide = settings.model_copy(update={"lanes": 4})
    topic = await declare(wide, "g")
    for number in range(4):
        await delete_queue(rabbitmq, partition_queue(topic, "g", number))
        await delete_queue(rabbitmq, ledger_queue(topic, "g", number))
        async with open_storage(wide) as storage:
            assert not await storage.declare([spec(topic, "g")])
        async with open_publisher(settings) as publisher:
            batch = [message(topic, f"{index}", f"k{index}") for index in range(40)]
            assert {type(outcome) for outcome in await publisher.send(batch, deadline=deadline())} == {Confirmation}
        assert len(await drain(wide, topic, 40)) == 40


@pytest.mark.full
async def test_declaring_ignores_a_different_replica_count(settings: RabbitmqSettings, topic: str) -> None:
    """S1: the audit reports it."""
    async with open_storage(settings.model_copy(update={"replicas": 5})) as storage:
        assert not await storage.declare([spec(topic, "g")])


@pytest.mark.full
async def test_the_first_declaration_of_a_group_waits_until_all_nodes_know_its_bindings(
    settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C9: since RabbitMQ 4.2, a binding may reach a node after the broker has replied."""
    monkeypatch.setattr("reliamq_rabbitmq.catalog.propagation.ASYNC_BINDINGS_SINCE", (3,))
    monkeypatch.setattr("reliamq_rabbitmq.catalog.propagation.BINDING_PROPAGATION_SECONDS", BINDING_PROPAGATION_SECONDS)

    started = time.monotonic()
    await declare(settings, "g")
    assert time.monotonic() - started >= 2.0


async def test_a_queue_limit_is_reported_with_its_fix(rabbitmq: RabbitmqCluster, settings: RabbitmqSettings) -> None:
    limit = f"vhost-limits/{rabbitmq.virtual_host}/max-queues"
    rabbitmq.call(limit, "PUT", {"value": 2})
    rabbitmq.synchronize()

    async with open_storage(settings) as storage:
        with pytest.raises(BrokerUnavailable, match=r"queue limit .* set_vhost_limits"):
            await storage.declare([spec("orders", "g")])

        rabbitmq.call(limit, "DELETE")
        rabbitmq.synchronize()
        assert not await storage.declare([spec("orders", "g")])


async def test_declaring_waits_once_for_new_queues_and_again_when_a_worker_replaces_one(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    routes_at_each_wait = []

    async def record_routes() -> None:
        bindings = rabbitmq.call(f"bindings/{rabbitmq.virtual_host}")
        routes_at_each_wait.append([each for each in bindings if each["source"] and each["destination"] == queue])

    queue = partition_queue("orders", "g", 0)
    for module in ("storage", "catalog.group_declaration", "catalog.topology"):
        monkeypatch.setattr(f"reliamq_rabbitmq.{module}.wait_for_queue_registration", record_routes)
    async with open_storage(settings) as storage:
        await storage.declare([spec("orders", "g")])
        await storage.declare([spec("orders", "g")])
    assert len(routes_at_each_wait) == 1

    await delete_queue(rabbitmq, queue)
    async with open_subscription(settings, "orders", "g", LEASE) as consumer:

        async def is_bound_again() -> bool:
            with suppress(BrokerUnavailable):
                await consumer.receive(1, max_bytes=1000, wait=timedelta(seconds=0.05))
            bindings = rabbitmq.call(f"bindings/{rabbitmq.virtual_host}")
            return any((each["source"], each["destination"]) == ("g@orders", queue) for each in bindings)

        await eventually(is_bound_again)

    assert routes_at_each_wait == [[], []]


async def test_all_topics_share_one_wait_for_their_queues_and_one_for_their_bindings(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    topics = [spec(name, "g", partitions=1) for name in ("a", "b", "c")]
    queues = {partition_queue(topic.name, "g", 0) for topic in topics}
    waits = []

    async def record_wait(*_: object) -> None:
        rabbitmq.synchronize()
        bindings = rabbitmq.call(f"bindings/{rabbitmq.virtual_host}")
        existing = queues & {each["destination"] for each in bindings}  # the default exchange has every queue
        bound = queues & {each["destination"] for each in bindings if each["source"]}
        waits.append((existing, bound))

    monkeypatch.setattr("reliamq_rabbitmq.storage.wait_for_queue_registration", record_wait)
    monkeypatch.setattr("reliamq_rabbitmq.storage.wait_for_other_nodes", record_wait)
    async with open_storage(settings) as storage:
        assert not await storage.declare(topics)
        assert not await storage.declare(topics)

    assert waits == [(queues, set()), (queues, queues)]


async def test_a_publisher_that_may_not_see_its_groups_starts_only_once_they_are_declared(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    imitate_version("4.2.7", rabbitmq, monkeypatch)
    with rabbitmq.user(configure="^$", write=rf"^({topic}|amq\.default)$", read=f"^{topic}/facts$") as user:
        async with open_storage(settings_for(rabbitmq, rabbitmq.url_as(user))) as storage:
            assert not await storage.declare([spec(topic, "g")])

            for _ in range(2):  # the first attempt adds the name to the topic's record
                with pytest.raises(NotPermitted, match="new@"):
                    await storage.declare([spec(topic, "g", "new")])

            async with open_storage(settings) as privileged:
                await privileged.declare([spec(topic, "new")])
            assert not await storage.declare([spec(topic, "g", "new")])
