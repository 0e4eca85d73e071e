"""Publishing on RabbitMQ: each caller gets the outcome of its own message (P1 to P6)."""

from __future__ import annotations

import asyncio
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from unittest.mock import AsyncMock

import anyio
import pytest

from reliamq.spi import (
    ConfigurationError,
    Confirmation,
    GroupSpec,
    NotPermitted,
    Rejection,
    RejectionReason,
    TooLarge,
    TopicSpec,
)
from reliamq_rabbitmq.catalog import size_limits
from reliamq_rabbitmq.catalog.facts import lock_topic
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.storage import open_storage
from reliamq_rabbitmq.wire.channel import Channel, PublishResult
from reliamq_rabbitmq.wire.connection import open_connection, temporary_channel
from reliamq_rabbitmq.wire.frames import Outgoing
from tests.backends.rabbitmq.conftest import (
    TIMEOUT,
    bodies,
    deadline,
    declare,
    delete_exchange,
    drain,
    message,
    outcome_of,
    outcomes_of,
    publishing,
    settings_for,
)
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]


@pytest.mark.full
async def test_a_batch_that_its_deadline_cut_short_keeps_no_channel_open(settings: RabbitmqSettings) -> None:
    """P7: the channel must not wait for confirms of the messages that were never sent."""
    batch = [Outgoing("", "no-such-queue", b"text/plain", b"", bytes(300_000)) for _ in range(9)]
    async with (
        open_connection(settings, "test") as connection,
        temporary_channel(connection, settings, confirms=True) as channel,
    ):
        results = await channel.publish(batch, deadline=time.monotonic())
        assert set(results) == {PublishResult.UNKNOWN, PublishResult.UNSENT}
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await channel.idle(600)


async def test_concurrent_callers_get_their_own_outcomes_despite_equal_message_ids(
    settings: RabbitmqSettings, topic: str
) -> None:
    """P2 P3: the client library matches returned messages by id."""
    without_group = await declare(settings)
    names = [str(uuid.uuid4()) for _ in range(7)]
    messages = [
        message(without_group if number % 3 == 0 else topic, f"{number}", f"k{number}", id=names[number % 7])
        for number in range(1000)
    ]
    async with publishing(settings) as publisher:
        outcomes = await outcomes_of(publisher, messages)

    assert outcomes == ["Unroutable" if number % 3 == 0 else "confirmed" for number in range(1000)]
    stored = bodies(await drain(settings, topic, 666))
    assert stored == Counter(f"{number}".encode() for number in range(1000) if number % 3)


async def test_a_topic_without_a_group_is_unroutable(settings: RabbitmqSettings) -> None:
    """P3: without the flag `mandatory`, the broker would drop the message and confirm it."""
    topic = await declare(settings)
    async with publishing(settings) as publisher:
        assert await outcome_of(publisher, message(topic, "body")) == "Unroutable"


@pytest.mark.full
async def test_a_message_that_is_too_large_has_a_typed_error_and_the_next_one_is_stored(
    settings: RabbitmqSettings,
) -> None:
    """P6"""
    topic = await declare(settings, "g", max_message_bytes=100_000)
    async with publishing(settings) as publisher:
        with pytest.raises(TooLarge):
            await publisher.publish(message(topic, "x" * 100_001), deadline=TIMEOUT)
        await publisher.publish(message(topic, "y" * 99_000), deadline=TIMEOUT)

    assert len(await drain(settings, topic, 1)) == 1


async def test_messages_that_amqp_cannot_encode_are_rejected_individually(
    settings: RabbitmqSettings, topic: str
) -> None:
    """P2: for example, a header name is limited to 255 bytes."""
    batch = [
        message(topic, "before"),
        message(topic, "bad", headers={"ä" * 200: "long"}),
        message(topic, "worse", content_type="x" * 300),
        message(topic, "worst", headers={"large": "x" * 140_000}),
        message(topic, "no text", headers={"x": "\ud800"}),
        message("\ud800", "nowhere"),
        message(topic, "after"),
    ]
    async with open_publisher(settings) as publisher:
        outcomes = await publisher.send(batch, deadline=deadline())

    assert [getattr(outcome, "reason", None) for outcome in outcomes] == [
        None,
        *[RejectionReason.INVALID] * 4,
        RejectionReason.UNROUTABLE,
        None,
    ]
    assert [incoming.body for incoming in await drain(settings, topic, 2)] == [b"before", b"after"]


@pytest.mark.full
async def test_reserved_header_names_are_delivered_as_ordinary_headers(settings: RabbitmqSettings, topic: str) -> None:
    """P4: the broker would route by CC, and overwrite x-delivery-count."""
    headers = {"CC": "elsewhere", "BCC": "x", "x-delivery-count": "9", "x-death": "no", "cloudEvents:id": "other"}
    headers |= {"reliamq-failures": "3", "reliamq-due": "9e9", "reliamq-header-x": "y", "x-mine": "z"}
    async with open_publisher(settings) as publisher:
        (outcome,) = await publisher.send([message(topic, "one", headers=headers)], deadline=deadline())
        assert isinstance(outcome, Confirmation)

    (stored,) = await drain(settings, topic, 1)
    assert dict(stored.headers) == headers


@pytest.mark.full
async def test_multi_frame_and_empty_bodies_arrive_intact(settings: RabbitmqSettings) -> None:
    topic = await declare(settings, "g", max_message_bytes=20_000_000)
    texts = ["x" * size for size in (0, 1, 131_063, 131_064, 131_065, 262_128, 5_000_000)]
    async with open_publisher(settings) as publisher:
        outcomes = await publisher.send([message(topic, text) for text in texts], deadline=deadline())
        assert {type(outcome) for outcome in outcomes} == {Confirmation}

    assert [len(incoming.body) for incoming in await drain(settings, topic, len(texts))] == [
        len(text) for text in texts
    ]


@pytest.mark.full
async def test_a_deleted_exchange_fails_no_message_of_another_topic(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    """P2: publishing to it closes the channel, which loses the outstanding confirms."""
    deleted = await declare(settings, "g")
    async with publishing(settings) as publisher:
        await outcomes_of(publisher, [message(deleted, "before"), message(topic, "before")])
        await delete_exchange(rabbitmq, deleted)
        mixed = [message(deleted if number % 2 else topic, f"{number}", f"k{number}") for number in range(100)]
        outcomes = await outcomes_of(publisher, mixed)

    assert set(outcomes[::2]) == {"confirmed"}
    assert set(outcomes[1::2]) <= {"Unroutable", "Unconfirmed"}
    stored = bodies(await drain(settings, topic, 51))
    assert set(stored) == {b"before", *(f"{number}".encode() for number in range(0, 100, 2))}


@pytest.mark.full
@pytest.mark.parametrize("is_late", [False, True], ids=["sent-together", "sent-after-the-close"])
async def test_a_missing_write_permission_fails_no_message_of_another_topic(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str, is_late: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """P2: the broker closes the channel without identifying the message."""
    publish = Channel.publish

    async def publish_late(channel, batch, **options):
        if is_late and len(batch) > 1 and batch[0].exchange == topic:
            await eventually(lambda: channel.lost)
        return await publish(channel, batch, **options)

    monkeypatch.setattr(Channel, "publish", publish_late)
    forbidden = await declare(settings, "g")
    batch = [message(forbidden if number % 5 == 2 else topic, f"{number}") for number in range(20)]
    async with (
        restricted_user(rabbitmq, write=f"^({topic}|amq\\.default)$", read=".*/facts$") as url,
        open_publisher(settings_for(rabbitmq, url)) as publisher,
    ):
        outcomes = await publisher.send(batch, deadline=deadline())

    for number, outcome in enumerate(outcomes):
        if number % 5 == 2:
            assert isinstance(outcome, Rejection)
            assert outcome.reason is RejectionReason.REFUSED
            assert isinstance(outcome.cause, NotPermitted), "otherwise, a relay would park the row"
            assert "write access to exchange" in outcome.cause.right
        else:
            assert isinstance(outcome, Confirmation)
    stored = [int(incoming.body) for incoming in await drain(settings, topic, 16)]
    assert list(dict.fromkeys(stored)) == [number for number in range(20) if number % 5 != 2]


@pytest.mark.full
async def test_a_message_is_not_rejected_when_another_batch_closes_its_channel(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    """P2: it is alone in its batch, and may have been stored."""
    forbidden = await declare(settings, "g")
    count = 100
    async with (
        restricted_user(rabbitmq, write=f"^({topic}|amq\\.default)$", read=".*/facts$") as url,
        publishing(settings_for(rabbitmq, url)) as publisher,
    ):
        outcomes = [
            await outcomes_of(publisher, [message(topic, f"{number}"), message(forbidden, "no")])
            for number in range(count)
        ]

    assert outcomes == [["confirmed", "Rejected"]] * count
    stored = [int(incoming.body) for incoming in await drain(settings, topic, count)]
    assert list(dict.fromkeys(stored)) == list(range(count)), "the key is out of order"


@pytest.mark.full
async def test_a_missing_read_permission_fails_no_message_of_another_topic(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    hidden = await declare(settings, "g")
    batch = [message(hidden, "hidden"), message(topic, "seen"), message(hidden, "hidden too")]
    async with (
        restricted_user(rabbitmq, write=".*", read=f"^{topic}/facts$") as url,
        open_publisher(settings_for(rabbitmq, url)) as publisher,
    ):
        outcomes = await publisher.send(batch, deadline=deadline())

    assert [type(getattr(outcome, "cause", None)) for outcome in outcomes] == [NotPermitted, type(None), NotPermitted]


@asynccontextmanager
async def restricted_user(rabbitmq: RabbitmqCluster, *, write: str, read: str) -> AsyncIterator[str]:
    """Yield the URL for a user with only these permissions."""
    with rabbitmq.user(configure="^$", write=write, read=read) as name:
        yield rabbitmq.url_as(name)


@pytest.mark.full
async def test_a_publisher_works_after_a_cancelled_send(settings: RabbitmqSettings, topic: str) -> None:
    """P2: it must not wait for the sequence numbers of messages that were never written."""
    async with open_publisher(settings) as publisher:
        for number in range(30):
            with anyio.move_on_after(0.0004 * (number % 10)):
                await publisher.send([message(topic, "cancelled")] * 50, deadline=deadline())
            outcomes = await publisher.send([message(topic, f"{number}") for _ in range(3)], deadline=deadline())
            assert [type(outcome) for outcome in outcomes] == [Confirmation] * 3

    stored = bodies(await drain(settings, topic, 90))
    del stored[b"cancelled"]
    assert stored == Counter({f"{number}".encode(): 3 for number in range(30)})


@pytest.mark.full
async def test_messages_of_a_key_are_stored_in_order_on_every_partition(settings: RabbitmqSettings, topic: str) -> None:
    """P5"""
    async with open_publisher(settings) as publisher:
        for start in range(0, 600, 200):
            batch = [message(topic, f"{number}", f"key {number % 17}") for number in range(start, start + 200)]
            outcomes = await publisher.send(batch, deadline=deadline())
            assert {type(outcome) for outcome in outcomes} == {Confirmation}

    stored = await drain(settings, topic, 600)
    for key in range(17):
        numbers = [int(incoming.body) for incoming in stored if incoming.key == f"key {key}".encode()]
        assert numbers == list(range(key, 600, 17))


@pytest.mark.full
async def test_confirmed_messages_survive_killing_all_nodes(
    breakable_rabbitmq: RabbitmqCluster, settings: RabbitmqSettings
) -> None:
    """P1"""
    await confirm_and_kill_all(breakable_rabbitmq, settings, count=2_000)


async def confirm_and_kill_all(cluster: RabbitmqCluster, settings: RabbitmqSettings, count: int) -> None:
    topic = await declare(settings, "g")

    confirmed = 0
    async with open_publisher(settings) as publisher:
        while confirmed < count:
            batch = [message(topic, f"{number}", f"k{number}") for number in range(confirmed, confirmed + 500)]
            outcomes = await publisher.send(batch, deadline=deadline())
            assert {type(outcome) for outcome in outcomes} == {Confirmation}
            confirmed += 500
        for node in cluster.nodes:
            node.kill()
    await anyio.to_thread.run_sync(cluster.start)

    stored = bodies(await drain(settings, topic, count))
    assert stored == Counter(f"{number}".encode() for number in range(count))


@pytest.mark.full
async def test_nothing_is_confirmed_until_a_majority_is_available(
    breakable_rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    """P1 P2 P6"""
    async with publishing(settings) as publisher:
        assert await outcome_of(publisher, message(topic, "before")) == "confirmed"
        during = [message(topic, "during", f"k{number}") for number in range(50)]
        try:
            for node in breakable_rabbitmq.nodes[:2]:
                node.pause()
            outcomes = await outcomes_of(publisher, during, timedelta(seconds=4))
        finally:
            for node in breakable_rabbitmq.nodes[:2]:
                node.resume()
        assert "confirmed" not in outcomes
        assert await outcome_of(publisher, message(topic, "after")) == "confirmed"

    stored = bodies(await drain(settings, topic, 2))
    assert stored[b"before"] == 1
    assert stored[b"after"] >= 1


@pytest.mark.soak  # `reliamq prove` also kills nodes, in `make test-full`
async def test_killing_each_node_in_turn_loses_and_reorders_no_message(
    breakable_rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    """P1 P5"""
    confirmed: list[int] = []
    async with publishing(settings) as publisher:

        async def publish() -> None:
            for number in range(400):
                await publisher.publish(message(topic, f"{number}"), deadline=timedelta(seconds=60))
                confirmed.append(number)

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(publish)
            for node in breakable_rabbitmq.nodes:
                target = min(len(confirmed) + 50, 400)
                await eventually(lambda target=target: len(confirmed) >= target)
                await anyio.to_thread.run_sync(node.kill)
                await anyio.to_thread.run_sync(breakable_rabbitmq.start)
                await anyio.to_thread.run_sync(breakable_rabbitmq.wait_until_healthy)

    stored = [int(incoming.body) for incoming in await drain(settings, topic, 400)]
    assert list(dict.fromkeys(stored)) == list(range(400))


async def test_an_overlong_topic_name_cannot_be_declared_and_is_unroutable(
    settings: RabbitmqSettings,
) -> None:
    """P3"""
    topic = "t" * 120
    async with open_storage(settings) as storage:
        with pytest.raises(ConfigurationError, match="allows at most 117"):
            await storage.declare([TopicSpec(topic, (GroupSpec("g"),))])
    async with open_publisher(settings) as publisher:
        (outcome,) = await publisher.send([message(topic, "one")], deadline=deadline())

    assert isinstance(outcome, Rejection)
    assert outcome.reason is RejectionReason.UNROUTABLE


@pytest.mark.full
async def test_the_channels_of_a_publisher_share_one_lookup_of_the_size_limit(
    settings: RabbitmqSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A lookup takes a cluster-wide lock, so concurrent lookups queue up, and the last ones can time out."""
    read_facts = AsyncMock(side_effect=size_limits.read_facts)
    monkeypatch.setattr(size_limits, "read_facts", read_facts)
    batch = [message(topic, "body", f"key {number}") for number in range(100)]

    async with open_publisher(settings) as publisher:
        assert len({publisher.route(sent) for sent in batch}) > 1
        outcomes = await publisher.send(batch, deadline=deadline())

    assert {type(outcome) for outcome in outcomes} == {Confirmation}
    assert read_facts.await_count == 1


@pytest.mark.full
async def test_a_slow_lookup_does_not_delay_the_other_topics_of_a_batch(settings: RabbitmqSettings, topic: str) -> None:
    locked = await declare(settings, "billing")
    batch = [message(locked, "first", "key"), message(topic, "second", "key")]

    async with (
        open_publisher(settings) as publisher,
        open_connection(settings, "test") as connection,
        lock_topic(connection, settings, locked),
    ):
        first, second = await publisher.send(batch, deadline=time.monotonic() + 7.5)

    assert first.reason is RejectionReason.UNAVAILABLE
    assert isinstance(second, Confirmation)
