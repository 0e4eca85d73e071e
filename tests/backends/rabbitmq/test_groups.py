"""Listing and deleting groups on RabbitMQ, beyond the conformance suite (S7)."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import timedelta
from unittest.mock import AsyncMock

import aio_pika
import pytest

from reliamq.spi import (
    BrokerUnavailable,
    ConfigurationError,
    Confirmation,
    Durability,
    Foreign,
    GroupListing,
    GroupSpec,
    NotPermitted,
    Retry,
    TopicSpec,
    return_topic,
)
from reliamq_rabbitmq.audit.management import ManagementClient, Node
from reliamq_rabbitmq.backend import RabbitmqBackend
from reliamq_rabbitmq.catalog.topology import Topology
from tests.backends.rabbitmq.conftest import (
    LEASE,
    TIMEOUT,
    bodies,
    deadline,
    delete_exchange,
    drain,
    message,
    outcomes_of,
    publishing,
    take,
)
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]

TOPIC = "orders"
EXTERNAL = Foreign(lambda message: message)


def backend_for(cluster: RabbitmqCluster, url: str | None = None) -> RabbitmqBackend:
    return RabbitmqBackend(url or cluster.url, {**cluster.options, "partitions": 1, "request_timeout_seconds": 60})


async def declare_groups(backend: RabbitmqBackend, *groups: str, external: Foreign | None = None) -> None:
    specs = [TopicSpec(TOPIC, tuple(map(GroupSpec, groups)), Durability.FSYNCED, foreign=external)]
    if external is not None:
        specs.append(replace(specs[0], name=return_topic(TOPIC), foreign=None))
    async with backend.storage() as storage:
        assert not await storage.declare(specs)


async def listing_of(backend: RabbitmqBackend) -> GroupListing:
    return (await backend.list_groups([TOPIC]))[TOPIC]


async def publish_text(backend: RabbitmqBackend, text: str) -> None:
    async def is_confirmed() -> bool:
        (outcome,) = await publisher.send([message(TOPIC, text)], deadline=deadline())
        return isinstance(outcome, Confirmation)

    async with backend.publisher() as publisher:
        await eventually(is_confirmed)


def resources(cluster: RabbitmqCluster, part: str) -> set[str]:
    """Return the names of the queues and exchanges that contain `part`."""
    cluster.synchronize()
    listed = [cluster.call(f"{kind}/{cluster.virtual_host}?disable_stats=true") for kind in ("queues", "exchanges")]
    return {resource["name"] for page in listed for resource in page if part in resource["name"]}


async def delete_idle_group(cluster: RabbitmqCluster, group: str) -> None:
    """Delete a group as another process, once the broker has noticed that its consumers have left."""
    await eventually(lambda: not resources(cluster, "reliamq.member-"))
    await backend_for(cluster).delete_group(TOPIC, group)
    cluster.synchronize()


async def test_without_the_management_api_the_recorded_groups_are_listed_as_incomplete(
    rabbitmq: RabbitmqCluster,
) -> None:
    await declare_groups(backend_for(rabbitmq), "g")
    await declare_groups(backend_for(rabbitmq), "h")

    with rabbitmq.user() as user:
        untagged = backend_for(rabbitmq, rabbitmq.url_as(user))
        listings = await untagged.list_groups([TOPIC, "missing"])
        assert listings["missing"] == GroupListing()
        assert listings[TOPIC].names == {"g", "h"}
        assert f"set_user_tags {user} monitoring" in listings[TOPIC].incomplete_reason

        await delete_idle_group(rabbitmq, "g")
        assert (await listing_of(untagged)).names == {"h"}


@pytest.mark.full
@pytest.mark.parametrize(
    ("method", "reply", "reason"),
    [
        ("exchanges", {}, "another cluster"),
        ("nodes", [Node(name=name, running=name == "a") for name in "abc"], "majority"),
    ],
)
async def test_a_management_api_with_a_partial_view_gives_no_complete_listing(
    rabbitmq: RabbitmqCluster, monkeypatch: pytest.MonkeyPatch, method: str, reply: object, reason: str
) -> None:
    backend = backend_for(rabbitmq)
    await declare_groups(backend, "g")
    monkeypatch.setattr(ManagementClient, method, AsyncMock(return_value=reply))

    listing = await listing_of(backend)

    assert listing.names == {"g"}
    assert reason in listing.incomplete_reason


@pytest.mark.full
async def test_an_interrupted_deletion_is_listed_and_finally_leaves_only_tombstones(
    rabbitmq: RabbitmqCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend = backend_for(rabbitmq, f"{rabbitmq.url}?partitions=2")
    await declare_groups(backend, "g")
    async with backend.checkpoints() as checkpoints:
        await checkpoints.write([(TOPIC, "g")], 1)

    with monkeypatch.context() as patch:
        patch.setattr(Topology, "delete_queue", AsyncMock(side_effect=TimeoutError))
        with pytest.raises(BrokerUnavailable):
            await backend.delete_group(TOPIC, "g")
    assert await listing_of(backend) == GroupListing(frozenset("g"))

    await delete_idle_group(rabbitmq, "g")
    assert resources(rabbitmq, "g@") == {"g@orders/gone/0", "g@orders/gone/1"}


@pytest.mark.full
async def test_a_deletion_under_load_costs_other_groups_no_message(rabbitmq: RabbitmqCluster) -> None:
    backend = backend_for(rabbitmq)
    await declare_groups(backend, "g", "h")

    sent = []
    async with publishing(backend.settings) as publisher:
        deletion = asyncio.create_task(backend.delete_group(TOPIC, "h"))
        while not deletion.done():
            batch = [message(TOPIC, f"{len(sent) + number}", f"{number}") for number in range(20)]
            assert set(await outcomes_of(publisher, batch)) == {"confirmed"}
            sent += batch
        await deletion

    assert bodies(await drain(backend.settings, TOPIC, len(sent))).keys() == bodies(sent).keys()


@pytest.mark.full
async def test_a_group_can_be_deleted_during_a_resource_alarm(rabbitmq: RabbitmqCluster) -> None:
    """An abandoned group is a common cause of a full disk."""
    backend = backend_for(rabbitmq)
    await declare_groups(backend, "g")

    rabbitmq.evaluate("rabbit_alarm:set_alarm({{resource_limit, disk, node()}, []})")
    try:
        await delete_idle_group(rabbitmq, "g")
        assert await listing_of(backend) == GroupListing()
    finally:
        rabbitmq.evaluate("rabbit_alarm:clear_alarm({resource_limit, disk, node()})")


@pytest.mark.full
async def test_a_running_process_does_not_declare_a_deleted_group_again(
    rabbitmq: RabbitmqCluster, caplog: pytest.LogCaptureFixture
) -> None:
    backend = backend_for(rabbitmq)
    await declare_groups(backend, "g", "h")
    await delete_idle_group(rabbitmq, "g")

    async with backend.subscription(TOPIC, "g", lease=LEASE) as consumer:
        with pytest.raises(BrokerUnavailable, match="was deleted"):
            await take(consumer, 1)
    assert "lost data" not in caplog.text

    await delete_exchange(rabbitmq, TOPIC)
    await publish_text(backend, "repairs the topic")
    assert await listing_of(backend) == GroupListing(frozenset("h"))


@pytest.mark.full
async def test_a_new_group_of_the_same_name_gets_only_its_own_delayed_retries(
    rabbitmq: RabbitmqCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq.parts.shares.LONG", timedelta(seconds=0.5))
    backend = backend_for(rabbitmq)
    await declare_groups(backend, "g")
    await publish_text(backend, "old")
    async with backend.subscription(TOPIC, "g", lease=LEASE) as consumer:
        (old,) = await take(consumer, 1)
        assert not await consumer.settle([Retry(old, timedelta(seconds=1 << 12), keep_order=False)])

    await delete_idle_group(rabbitmq, "g")
    await declare_groups(backend, "g")

    async with await aio_pika.connect(rabbitmq.amqp_url()) as connection:
        channel = await connection.channel(on_return_raises=True)
        retry = await (await channel.get_queue("reliamq.delays/12")).get(timeout=TIMEOUT.seconds)
        due = await channel.get_exchange("reliamq.delays/over")
        await due.publish(aio_pika.Message(retry.body, headers=retry.headers), "")
        # A retry of the first release has no further routing header, and must be routable too
        await due.publish(aio_pika.Message(b"", headers={"reliamq-lane": "g@orders/0"}), "")

    await publish_text(backend, "new")
    async with backend.subscription(TOPIC, "g", lease=LEASE) as consumer:
        (new,) = await take(consumer, 1)
        assert not await consumer.settle([Retry(new, timedelta(seconds=1), keep_order=False)])
        (again,) = await take(consumer, 1)
    assert (again.message.body, again.failures) == (b"new", 1)

    async with backend.dead_letters() as dead_letters, backend.storage() as storage:
        assert [record.message.body for record in await dead_letters.find()] == [b"old"]
        findings = await storage.audit([TopicSpec(TOPIC, (GroupSpec("g"),), Durability.FSYNCED)])
    assert not [finding for finding in findings if finding.subject.startswith("group")]


@pytest.mark.full
@pytest.mark.parametrize("external", [EXTERNAL, replace(EXTERNAL, queue="theirs")], ids=["exchange", "queue"])
async def test_a_group_of_an_external_topic_is_deleted_with_that_of_its_return_topic(
    rabbitmq: RabbitmqCluster, external: Foreign
) -> None:
    async with await aio_pika.connect(rabbitmq.amqp_url()) as connection:
        channel = await connection.channel()
        queue = await channel.declare_queue("theirs", durable=True)
        if external.queue is None:
            await queue.bind(await channel.declare_exchange(TOPIC, "fanout", durable=True))
    rabbitmq.synchronize()

    backend = backend_for(rabbitmq).with_foreign({TOPIC: external})
    await declare_groups(backend, "g", external=external)
    declared = resources(rabbitmq, "g@")
    assert await listing_of(backend) == GroupListing(frozenset("g"))
    with rabbitmq.user() as user:
        assert (await listing_of(backend_for(rabbitmq, rabbitmq.url_as(user)))).names == {"g"}

    async with (
        backend.publisher() as publisher,
        backend.subscription(return_topic(TOPIC), "g", lease=LEASE) as consumer,
    ):
        await publisher.send([message(return_topic(TOPIC), "replayed")], deadline=deadline())
        await take(consumer, 1)
        with pytest.raises(ConfigurationError, match="live consumer"):
            await backend.delete_group(TOPIC, "g")
    assert resources(rabbitmq, "g@") == declared

    with rabbitmq.user(configure="^g@orders") as user, pytest.raises(NotPermitted):
        await backend_for(rabbitmq, rabbitmq.url_as(user)).delete_group(TOPIC, "g")
    assert resources(rabbitmq, "g@") == declared

    await delete_idle_group(rabbitmq, "g")
    assert resources(rabbitmq, "g@") == {"g@orders/gone/0", "g@reliamq.again.orders/gone/0"}
    await publish_text(backend, "still reaches the owner's queue")
