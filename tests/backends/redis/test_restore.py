"""Running workers and publishers after the server is restored from a snapshot or wiped."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import anyio
import pytest

from reliamq.spi import (
    Ack,
    BrokerUnavailable,
    Confirmation,
    Durability,
    Foreign,
    GroupSpec,
    Subscription,
    TopicSpec,
)
from reliamq_redis.backend import RedisBackend
from reliamq_redis.catalog.names import PartitionKeys, TopicKeys, external_config_name, stream_of
from reliamq_redis.consuming.lease import NEW_ENTRIES, PartitionLease, PartitionLost
from reliamq_redis.consuming.subscription import open_subscription
from reliamq_redis.consuming.window import Changes
from reliamq_redis.publisher import open_publisher
from reliamq_redis.settings import RedisSettings, read_settings
from reliamq_redis.wire.servers import open_servers
from tests.backends.redis.helpers import LEASE, deadline_in, declare, make_message
from tests.support.servers.restorable_redis import RestorableRedis, run_restorable_redis
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.server, pytest.mark.anyio]


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[RestorableRedis]:
    with run_restorable_redis(tmp_path) as running:
        yield running


def settings_of(broker: RestorableRedis, partitions: int = 1) -> RedisSettings:
    return read_settings(broker.url, {"partitions": partitions})


async def publish(settings: RedisSettings, topic: str, texts: Sequence[str]) -> None:
    async with open_publisher(settings) as publisher:
        outcomes = await publisher.send(
            [make_message(topic, text, key=text) for text in texts], deadline=deadline_in(TIMEOUT_SECONDS)
        )
    assert all(isinstance(outcome, Confirmation) for outcome in outcomes)


async def consume(consumer: Subscription, texts: Sequence[str]) -> None:
    """Acknowledge deliveries until all of these bodies have arrived."""
    missing = {text.encode() for text in texts}

    async def has_received_all() -> bool:
        with suppress(BrokerUnavailable):
            deliveries = await consumer.receive(100, max_bytes=1 << 20, wait=timedelta(seconds=1))
            missing.difference_update(delivery.message.body for delivery in deliveries)
            await consumer.settle([Ack(delivery) for delivery in deliveries])
        return not missing

    await eventually(has_received_all)


async def keep_receiving(consumer: Subscription) -> None:
    while True:
        with suppress(BrokerUnavailable):
            await consumer.receive(1, max_bytes=1 << 20, wait=timedelta(seconds=1))


def errors(caplog: pytest.LogCaptureFixture, text: str) -> list[str]:
    messages = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
    return [message for message in messages if text in message]


async def test_a_running_worker_gets_restored_and_new_messages_and_reports_the_loss(
    broker: RestorableRedis, caplog: pytest.LogCaptureFixture
) -> None:
    settings = settings_of(broker)
    topic = await declare(settings, "g", durability=Durability.FSYNCED)
    await publish(settings, topic, ["in the snapshot"])
    broker.snapshot()

    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        await publish(settings, topic, ["lost"])
        await consume(consumer, ["in the snapshot", "lost"])

        broker.restore()
        newer = [f"new {number}" for number in range(10)]
        await publish(settings, topic, newer)
        await consume(consumer, ["in the snapshot", *newer])

    assert "reliamq reconcile --repair --since" in errors(caplog, "fell back")[0]


async def test_an_old_acknowledgement_does_not_remove_a_new_entry_with_the_same_id(broker: RestorableRedis) -> None:
    """Producers that choose entry ids themselves reuse them after a restore."""
    settings = settings_of(broker)
    keys = PartitionKeys("invoices", 0, "g", is_external=True)

    async with open_servers(settings) as servers:
        lease = PartitionLease(servers, keys, "member", 60, "invoices")
        assert await lease.acquire()
        broker.snapshot()
        broker.server("XADD", "invoices", "1-0", "number", "lost")
        await lease.fetch(NEW_ENTRIES, 10, 1 << 20)

        await anyio.to_thread.run_sync(broker.restore)
        broker.server("XADD", "invoices", "1-0", "number", "new")
        with suppress(PartitionLost):
            await lease.fetch(NEW_ENTRIES, 10, 1 << 20)
        with suppress(PartitionLost):
            await lease.write(Changes(acknowledged=["1-0"]))

        lease = PartitionLease(servers, keys, "member", 60, "invoices")
        assert await lease.acquire()
        _, pending, *_ = await lease.fetch("0-0", 10, 1 << 20)
        _, unread, *_ = await lease.fetch(NEW_ENTRIES, 10, 1 << 20)

    assert [fields for _, fields in (*pending, *unread)] == [[b"number", b"new"]]


@pytest.mark.full
async def test_a_wiped_topic_is_declared_again_with_all_groups_and_the_loss_is_reported(
    broker: RestorableRedis, caplog: pytest.LogCaptureFixture
) -> None:
    settings = settings_of(broker)
    topic = await declare(settings, "g", durability=Durability.FSYNCED)

    async with open_subscription(settings, topic, "g", LEASE) as consumer, anyio.create_task_group() as tasks:
        await publish(settings, topic, ["first"])
        await consume(consumer, ["first"])
        tasks.start_soon(keep_receiving, consumer)

        # Another service adds its group while this worker runs
        broker.server("SADD", TopicKeys(topic).groups, "later")
        broker.server("XGROUP CREATE", stream_of(topic, 0), "later", "0")
        await wait_for_heartbeats(broker, topic, 2)

        broker.server("FLUSHALL")
        await eventually(lambda: bool(errors(caplog, f"topic '{topic}'")))
        await wait_for_heartbeats(broker, topic, 2)
        tasks.cancel_scope.cancel()

    assert "reliamq reconcile --repair --since" in errors(caplog, f"topic '{topic}'")[0]
    assert {group["name"] for group in broker.server("XINFO GROUPS", stream_of(topic, 0))} == {b"g", b"later"}


async def wait_for_heartbeats(broker: RestorableRedis, topic: str, count: int) -> None:
    """Wait until the worker has renewed its membership this many times."""
    seen = set[str]()

    def has_renewed() -> bool:
        seen.add(repr(broker.server("ZRANGE", TopicKeys(topic).members("g"), 0, -1, "WITHSCORES")))
        return len(seen) > count

    await eventually(has_renewed)


async def test_a_group_that_is_newer_than_the_snapshot_is_registered_again(broker: RestorableRedis) -> None:
    """Trimming waits only for registered groups if a group is missing on a stream."""
    settings = settings_of(broker)
    topic = await declare(settings, "g", "older", durability=Durability.FSYNCED)

    async with open_subscription(settings, topic, "g", LEASE) as consumer, anyio.create_task_group() as tasks:
        await publish(settings, topic, ["first"])
        await consume(consumer, ["first"])
        tasks.start_soon(keep_receiving, consumer)

        broker.server("SREM", TopicKeys(topic).groups, "g")
        await eventually(lambda: bool(broker.server("SISMEMBER", TopicKeys(topic).groups, "g")))
        tasks.cancel_scope.cancel()


async def test_a_worker_consumes_all_partitions_of_a_topic_that_was_recreated_with_more(
    broker: RestorableRedis,
) -> None:
    settings = settings_of(broker)
    topic = await declare(settings, "g", durability=Durability.FSYNCED)

    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        await publish(settings, topic, ["first"])
        await consume(consumer, ["first"])

        # Simulates a process with partitions=2 that declares the wiped topic before this worker does
        broker.server("XGROUP CREATE", stream_of(topic, 1), "g", "0", "MKSTREAM")
        broker.server("HSET", TopicKeys(topic).config, "lanes", 2)

        texts = [f"new {number}" for number in range(20)]
        await publish(settings, topic, texts)
        await consume(consumer, texts)


async def test_a_publisher_declares_a_wiped_topic_again_and_reports_the_loss(
    broker: RestorableRedis, caplog: pytest.LogCaptureFixture
) -> None:
    settings = settings_of(broker)
    topic = await declare(settings, "g", durability=Durability.FSYNCED)

    async with open_publisher(settings) as publisher:
        await publisher.send([make_message(topic, "lost")], deadline=deadline_in(TIMEOUT_SECONDS))
        broker.server("FLUSHALL")
        await publisher.send([make_message(topic, "may be rejected")], deadline=deadline_in(TIMEOUT_SECONDS))
        (outcome,) = await publisher.send([make_message(topic, "new")], deadline=deadline_in(TIMEOUT_SECONDS))
        assert isinstance(outcome, Confirmation)

    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        await consume(consumer, ["new"])

    (error,) = errors(caplog, f"topic '{topic}'")
    assert "reliamq reconcile --repair --since" in error


async def test_a_worker_declares_a_wiped_external_topic_again(broker: RestorableRedis) -> None:
    """Publishers reject messages for a topic whose size limit and durability are not stored."""
    external = Foreign(read=lambda message: message)
    backend = RedisBackend(broker.url).with_foreign({"invoices": external})
    async with backend.storage() as storage:
        await storage.declare([TopicSpec("invoices", (GroupSpec("g"),), Durability.FSYNCED, foreign=external)])

    async with backend.subscription("invoices", "g", lease=LEASE) as consumer, anyio.create_task_group() as tasks:
        tasks.start_soon(keep_receiving, consumer)
        await eventually(lambda: consumer.joined)

        broker.server("FLUSHALL")
        await eventually(lambda: bool(broker.server("EXISTS", TopicKeys(external_config_name("invoices")).config)))
        tasks.cancel_scope.cancel()
