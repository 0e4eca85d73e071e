"""Retries, publishers, consumers and retention after a group was deleted (S7)."""

import time
from datetime import timedelta

import pytest
from aiokafka import TopicPartition

from reliamq.spi import (
    Ack,
    ConfigurationError,
    Confirmation,
    Durability,
    Foreign,
    GroupSpec,
    RejectionReason,
    TopicSpec,
    return_topic,
)
from reliamq_kafka.backend import KafkaBackend
from reliamq_kafka.catalog.groups import DeletedGroup
from reliamq_kafka.catalog.internal_topics import DELAYS_TOPIC
from reliamq_kafka.delays.queue import open_delay_queue
from reliamq_kafka.storage.retention import trim_topic
from reliamq_kafka.wire.admin import open_admin
from reliamq_kafka.wire.consumers import open_consumer
from tests.backends.kafka.conftest import PARTITIONS, create_topic, message, wait_for_records
from tests.backends.kafka.test_delays import delayed_retry, postpone, records_of, wait_for_offsets
from tests.backends.kafka.test_membership import LEASE, publish, receive
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]


@pytest.fixture
def backend(kafka):
    return KafkaBackend(kafka.url, {**kafka.options, "partitions": PARTITIONS, "request_timeout_seconds": 30})


async def declare(backend, topic, *names, **options):
    spec = TopicSpec(topic, tuple(GroupSpec(name, "earliest") for name in names), Durability.DEVELOPMENT, **options)
    async with backend.storage() as storage:
        await storage.declare([spec])
    return spec


async def postpone_without_forwarding(settings, *retries):
    async def do_nothing(_):
        pass

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("reliamq_kafka.delays.scheduler.DelayScheduler.run", do_nothing)
        async with open_delay_queue(settings) as delays:
            await postpone(delays, *retries)


@pytest.mark.full
async def test_waiting_retries_are_discarded_but_not_those_of_a_successor_or_another_group(backend, settings):
    names = ("gone", "billing:größe", "kept")
    await declare(backend, "orders", *names)
    await postpone_without_forwarding(settings, *(delayed_retry("orders", name, 3, group=name) for name in names))

    for name in names[:2]:
        await backend.delete_group("orders", name)
    spec = await declare(backend, "orders", names[1])
    await postpone_without_forwarding(settings, delayed_retry("orders", "new", 3, group=names[1]))

    async with backend.status() as reader:
        assert [status.retrying for status in await reader.read([spec])] == [1]
    (listing,) = (await backend.list_pending([("orders", names[1])])).values()
    assert len(listing.retrying_ids) == 1

    async with open_delay_queue(settings):
        await wait_for_offsets(settings, DELAYS_TOPIC, lambda offsets: offsets.empty)
    assert {record.value for record in await records_of(settings, "orders")} == {b"kept", b"new"}


@pytest.mark.full
async def test_a_successor_skips_the_retries_that_had_returned_to_the_topic(backend, settings):
    await declare(backend, "orders", "g")
    async with open_delay_queue(settings) as delays:
        await postpone(delays, delayed_retry("orders", "old", 1))
        await wait_for_offsets(settings, DELAYS_TOPIC, lambda offsets: offsets.empty)

        await backend.delete_group("orders", "g")
        await declare(backend, "orders", "g")
        assert not (await backend.list_pending([("orders", "g")]))["orders", "g"].ids

        await postpone(delays, delayed_retry("orders", "new", 1))
        await wait_for_records(settings, "orders", 2)

    async with backend.subscription("orders", "g", lease=LEASE) as subscription:
        assert [delivery.message.body for delivery in await receive(subscription, 1)] == [b"new"]


def test_neither_a_reused_offset_nor_a_wrong_clock_discards_the_retry_of_a_successor():
    deleted = DeletedGroup(timestamp=1000, ends={"orders": {0: 5}}, is_declared_again=True)

    assert deleted.owns("orders", 0, offset=4, timestamp=999)
    assert not deleted.owns("orders", 0, offset=4, timestamp=1001)
    assert not deleted.owns("orders", 0, offset=4, timestamp=-1)
    assert not deleted.owns("orders", 0, offset=5, timestamp=999)
    assert not deleted.owns("orders", 1, offset=0, timestamp=999)


@pytest.mark.full
async def test_a_running_publisher_notices_the_deletion_and_reports_no_loss(backend, kafka, caplog, monkeypatch):
    monkeypatch.setattr("reliamq_kafka.catalog.topics.CACHE_SECONDS", float("inf"))
    await declare(backend, "orders", "gone", "kept")

    async with backend.publisher() as publisher:

        async def send(group):
            sent = message("orders", "", only_group=group)
            return (await publisher.send([sent], deadline=time.monotonic() + TIMEOUT_SECONDS))[0]

        async def is_unroutable():
            assert isinstance(await send(None), Confirmation)
            return getattr(await send("gone"), "reason", None) is RejectionReason.UNROUTABLE

        assert not await is_unroutable()
        await KafkaBackend(kafka.url, kafka.options).delete_group("orders", "gone")
        await eventually(is_unroutable)

    assert (await backend.list_groups(["orders"]))["orders"].names == {"kept"}
    assert "no longer declared" not in caplog.text


@pytest.mark.full
async def test_the_backlog_is_trimmed_after_the_deletion(backend, settings):
    await declare(backend, "orders", "gone", "kept", retention=timedelta(0))
    await publish(settings, "orders", 5)
    async with backend.subscription("orders", "kept", lease=LEASE) as subscription:
        await subscription.settle([Ack(delivery) for delivery in await receive(subscription, 5)])

    async with open_admin(settings) as admin:
        assert not await trim_topic(admin, settings, "orders")
        await backend.delete_group("orders", "gone")
        assert sum((await trim_topic(admin, settings, "orders")).values()) == 5


async def test_a_consumer_that_was_idle_does_not_bring_the_group_back(backend, topic):
    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        await backend.delete_group(topic, "g")

        with pytest.raises(ConfigurationError, match="was deleted"):
            await receive(subscription, 1)


@pytest.mark.full
async def test_an_external_topic_keeps_its_owners_group_of_the_same_name(backend, settings):
    topic = await create_topic(settings, None)
    await declare(backend, topic, "g", foreign=Foreign(lambda stored: stored))
    await declare(backend, return_topic(topic), "g")
    async with open_consumer(settings, "g") as owner:
        owner.assign([TopicPartition(topic, 0)])
        await owner.commit({TopicPartition(topic, 0): 0})

    await backend.delete_group(topic, "g")

    assert not any(listing.names for listing in (await backend.list_groups([topic, return_topic(topic)])).values())
    async with open_admin(settings) as admin:
        assert await admin.groups() == {"g"}
