"""A partition under faults: a full server, lost replies, a new owner, and a failover (C1, C6, C9-C12)."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from datetime import timedelta
from types import SimpleNamespace

import anyio
import pytest

from reliamq.spi import Ack, Confirmation, Delivery, Rejection, RejectionReason, Retry, Settlement
from reliamq_redis.catalog.names import PartitionKeys, TopicKeys, stream_of
from reliamq_redis.consuming.membership import MIN_LEASE_SECONDS
from reliamq_redis.consuming.subscription import RedisSubscription, open_subscription
from reliamq_redis.consuming.window import MAX_WINDOW_BYTES
from reliamq_redis.publisher import open_publisher
from reliamq_redis.scripts import script
from reliamq_redis.settings import RedisSettings
from tests.backends.redis.helpers import LEASE, bodies, deadline_in, declare, drain, make_message, poll_until, receive
from tests.backends.redis.versions import on_every_version
from tests.support.servers.redis import RedisServers
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("frequent_polls")]


@pytest.fixture
def settings(settings: RedisSettings) -> RedisSettings:
    """Settings with one partition per topic."""
    return settings.model_copy(update={"lanes": 1})


async def publish(settings: RedisSettings, topic: str, *texts: str) -> None:
    async with open_publisher(settings) as publisher:
        outcomes = await publisher.send(
            [make_message(topic, text) for text in texts], deadline=deadline_in(TIMEOUT_SECONDS)
        )
    assert all(isinstance(outcome, Confirmation) for outcome in outcomes), outcomes


def pending(servers: RedisServers, topic: str, group: str = "g") -> int:
    with servers.client(servers.primary) as primary:
        found: int = primary.xpending(stream_of(topic, 0), group)["pending"]
        return found


# --- A full server --------------------------------------------------------------------------------------------------


@contextmanager
def out_of_memory(servers: RedisServers) -> Iterator[None]:
    with servers.client(servers.primary) as primary:
        primary.config_set("maxmemory", 1)
        try:
            yield
        finally:
            primary.config_set("maxmemory", 0)


@on_every_version
async def test_a_full_server_rejects_messages_and_lets_consumers_drain_it(
    servers: RedisServers, settings: RedisSettings
) -> None:
    """P2 C1: otherwise its memory would never be freed."""
    topic = await declare(settings, "g")
    await publish(settings, topic, "first")
    async with open_publisher(settings) as publisher, open_subscription(settings, topic, "g", LEASE) as consumer:
        held = await receive(consumer, 1)
        await publisher.send(
            [make_message(topic, f"{number}") for number in range(500)], deadline=deadline_in(TIMEOUT_SECONDS)
        )
        with out_of_memory(servers):
            (refused,) = await publisher.send([make_message(topic, "too much")], deadline=deadline_in(TIMEOUT_SECONDS))
            assert isinstance(refused, Rejection)
            assert refused.reason is RejectionReason.STORAGE_FULL
            assert not await consumer.settle([Ack(delivery) for delivery in held])
            assert not await consumer.settle([Ack(delivery) for delivery in await receive(consumer, 500)])
            assert pending(servers, topic) == 0


# --- Lost replies, leases and writes --------------------------------------------------------------------------------


async def test_entries_from_a_lost_reply_are_delivered_in_order(servers: RedisServers, settings: RedisSettings) -> None:
    """C1 C3: the server has marked the entries as delivered, but the consumer never received them."""
    topic = await declare(settings, "g")
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        await publish(settings, topic, "0")
        deliveries = await receive(consumer, 1)
        keys = PartitionKeys(topic, 0, "g")
        with servers.client(servers.primary) as primary:
            token = primary.hget(keys.state, "token")
            async with open_publisher(settings) as publisher:
                await publisher.send(
                    [make_message(topic, f"{number}") for number in range(1, 30)], deadline=deadline_in(TIMEOUT_SECONDS)
                )
            fetch = script("fetch")
            primary.eval(
                fetch.text,
                4,
                *(keys.stream, keys.state, keys.delayed, keys.waiting),
                *("g", token, 30_000, 0, ">", 20, 1 << 20),
            )
        await consumer.settle([Ack(delivery) for delivery in deliveries])
        while len(deliveries) < 30:
            received = await receive(consumer, 1)
            await consumer.settle([Ack(delivery) for delivery in received])
            deliveries += received

    assert [delivery.message.body for delivery in deliveries] == [b"%d" % number for number in range(30)]
    assert pending(servers, topic) == 0


@pytest.mark.full
async def test_a_late_reply_does_not_revive_an_expired_lease(servers: RedisServers, settings: RedisSettings) -> None:
    """C2 C3: the server pauses for longer than the lease.

    The worker has dropped the first message of the key, because the partition may have a new owner. The second message
    must not start before it.
    """
    settings = settings.model_copy(update={"request_timeout_seconds": 30})  # a request must outlast the pause
    topic = await declare(settings, "g")
    await publish(settings, topic, "0", "1", "2")
    async with open_subscription(settings, topic, "g", timedelta(seconds=MIN_LEASE_SECONDS)) as consumer:
        first, second, third = await receive(consumer, 3)
        await anyio.sleep(0.1)
        servers.primary.pause()
        try:

            async def has_expired() -> bool:
                return not await consumer.extend([first, second, third])

            await eventually(has_expired)
            servers.primary.resume()  # the pending renewal now succeeds, because the partition has no new owner
            for _ in range(500):
                await anyio.sleep(0.001)
                assert not consumer.may_start(second)
                assert not await consumer.extend([second, third])
        finally:
            servers.primary.resume()

        again: list[bytes] = []
        while len(again) < 3:
            received = await receive(consumer, 1)
            await consumer.settle([Ack(delivery) for delivery in received])
            again += [delivery.message.body for delivery in received]
        assert again == [b"0", b"1", b"2"]


@pytest.mark.parametrize("method", ["extend", "receive"])
async def test_a_lease_that_expires_between_two_clock_readings_is_lost(
    servers: RedisServers, settings: RedisSettings, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    """C2"""
    times = iter([0.0])
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + next(times, LEASE.total_seconds()))
    topic = await declare(settings, "g")
    await publish(settings, topic, "0")
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        (first,) = await receive(consumer, 1)
        monkeypatch.setattr("reliamq_redis.consuming.lease.time", clock)
        if method == "extend":
            await consumer.extend([first])
        else:
            assert not await consumer.receive(1, max_bytes=1, wait=timedelta(0))
        assert not consumer.may_start(first)
        monkeypatch.undo()
        (again,) = await receive(consumer, 1)
        assert again.message == first.message


@contextmanager
def rolled_back(servers: RedisServers, topic: str) -> Iterator[None]:
    """Undo the block's writes to the partition, like a failover to a replica that did not have them."""
    keys = PartitionKeys(topic, 0, "g")
    names = [keys.stream, keys.state, keys.attempts, keys.delayed, keys.waiting]
    with servers.client(servers.primary) as primary:
        before = {name: primary.dump(name) for name in names}
        yield
        with primary.pipeline() as failover:
            failover.delete(*names)
            for name, value in before.items():
                if value is not None:
                    failover.restore(name, 0, value)
            failover.execute()


def postpone(delivery: Delivery) -> Settlement:
    return Retry(delivery, timedelta(minutes=5), keep_order=False)


@pytest.mark.parametrize("settled", [Ack, postpone], ids=["acknowledged", "delayed"])
async def test_a_message_whose_settlement_was_lost_in_a_failover_is_redelivered_to_the_same_consumer(
    servers: RedisServers, settings: RedisSettings, settled: Callable[[Delivery], Settlement]
) -> None:
    """C1 C6: the consumer still owns the partition, so no other consumer would recover the message."""
    topic = await declare(settings, "g")
    await publish(settings, topic, "one")
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        (delivery,) = await receive(consumer, 1)
        with rolled_back(servers, topic):
            assert not await consumer.settle([settled(delivery)])
        (again,) = await receive(consumer, 1)
        assert again.message.body == b"one"
        assert not await consumer.settle([Ack(again)])
    assert pending(servers, topic) == 0


async def test_a_later_acknowledgement_does_not_hide_one_that_was_lost_in_a_failover(
    servers: RedisServers, settings: RedisSettings
) -> None:
    """C1 C3: the second message of the key is not acknowledged before the first is redelivered."""
    topic = await declare(settings, "g")
    await publish(settings, topic, "first", "second")
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        first, second = await receive(consumer, 2)
        with rolled_back(servers, topic):
            assert not await consumer.settle([Ack(first)])
        assert await consumer.settle([Ack(second)]) == [Ack(second)]
        assert [delivery.message.body for delivery in await receive(consumer, 2)] == [b"first", b"second"]


async def test_tokens_increase_after_a_failover_lost_the_latest_ones(
    servers: RedisServers, settings: RedisSettings
) -> None:
    """C12: otherwise a consumer with an old token could write."""
    topic = await declare(settings, "g")
    keys = PartitionKeys(topic, 0, "g")
    tokens = list[int]()
    with servers.client(servers.primary) as primary:
        for _ in range(3):
            async with open_subscription(settings, topic, "g", LEASE) as consumer:
                await publish(settings, topic, "one")
                await consumer.settle([Ack(delivery) for delivery in await receive(consumer, 1)])
                tokens.append(int(primary.hget(keys.state, "token") or 0))
            primary.delete(keys.state)

    assert tokens == sorted(set(tokens))


async def test_all_groups_of_a_topic_are_recreated_after_a_flush(
    servers: RedisServers, settings: RedisSettings
) -> None:
    """S1 C9: this includes a group without workers, which would otherwise miss the next messages."""
    topic = await declare(settings, "g", "idle")
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        await publish(settings, topic, "before")
        await consumer.settle([Ack(delivery) for delivery in await receive(consumer, 1)])
        with servers.client(servers.primary) as primary:
            primary.flushall()
            await poll_until(consumer, lambda: primary.exists(TopicKeys(topic).config))  # this key is stored last
        await publish(settings, topic, "after")
        assert [delivery.message.body for delivery in await receive(consumer, 1)] == [b"after"]
    async with open_subscription(settings, topic, "idle", LEASE) as other:
        assert [delivery.message.body for delivery in await receive(other, 1)] == [b"after"]


# --- A new owner ----------------------------------------------------------------------------------------------------


async def test_no_message_starts_in_a_partition_that_has_a_new_owner(
    servers: RedisServers, settings: RedisSettings
) -> None:
    """C12: the refused start does not count as an attempt."""
    settings = settings.model_copy(update={"member_timeout_seconds": 3})
    topic = await declare(settings, "g")
    await publish(settings, topic, "contested")
    async with lost_partition(servers, settings, topic) as (consumer, delivery):
        assert not await consumer.begin([delivery])
    (again,) = await receive_as_new_consumer(settings, topic)
    assert again.message.body == b"contested"
    assert again.crashes == 0


@asynccontextmanager
async def lost_partition(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> AsyncIterator[tuple[RedisSubscription, Delivery]]:
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        (delivery,) = await receive(consumer, 1)
        with servers.client(servers.primary) as primary:
            primary.hincrby(PartitionKeys(topic, 0, "g").state, "token", 1)  # simulates a new owner
        yield consumer, delivery


async def receive_as_new_consumer(settings: RedisSettings, topic: str) -> list[Delivery]:
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        return await receive(consumer, 1)


# --- Large messages -------------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_prefetching_is_limited_in_bytes(servers: RedisServers, settings: RedisSettings) -> None:
    """C10: large messages do not exhaust the worker's memory."""
    topic = await declare(settings, "g")
    size = 500_000
    async with open_publisher(settings) as publisher, open_subscription(settings, topic, "g", LEASE) as consumer:
        for number in range(3):
            large = [make_message(topic, f"{number} {index}".ljust(size), None) for index in range(20)]
            assert all(
                isinstance(outcome, Confirmation)
                for outcome in await publisher.send(large, deadline=deadline_in(TIMEOUT_SECONDS))
            )
        held = await receive(consumer, 1)
        await anyio.sleep(1)
        assert pending(servers, topic) <= MAX_WINDOW_BYTES // size + 20
        while len(held) < 60:
            received = await receive(consumer, 1)
            await consumer.settle([Ack(delivery) for delivery in received])
            held += received
        await consumer.settle([Ack(held[0])])
    assert pending(servers, topic) == 0


async def test_a_message_that_cannot_be_rewritten_waits_for_its_retry_in_the_stream(
    servers: RedisServers, settings: RedisSettings
) -> None:
    """C6: it has more fields than a script can pass on."""
    topic = await declare(settings, "g")
    large = make_message(topic, "large", headers={f"header-{number}": "x" for number in range(3_455)})
    async with open_publisher(settings) as publisher:
        assert isinstance((await publisher.send([large], deadline=deadline_in(TIMEOUT_SECONDS)))[0], Confirmation)
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        (delivery,) = await receive(consumer, 1)
        assert not await consumer.settle([Retry(delivery, timedelta(minutes=5), keep_order=False)])
        assert pending(servers, topic) == 1
    with servers.client(servers.primary) as primary:
        primary.delete(PartitionKeys(topic, 0, "g").attempts)  # makes the retry due
    assert bodies(await drain(settings, topic, 1)) == {b"large": 1}
