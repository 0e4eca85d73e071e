"""Listing and deleting groups on Redis, beyond the conformance suite (S7)."""

from __future__ import annotations

from datetime import timedelta
from unittest.mock import AsyncMock

import pytest

from reliamq.spi import (
    Ack,
    BrokerUnavailable,
    ConfigurationError,
    Confirmation,
    Foreign,
    GroupSpec,
    NotSupported,
    Retry,
    TopicSpec,
    return_topic,
)
from reliamq_redis.backend import RedisBackend
from tests.backends.redis.helpers import LEASE, POLL, deadline_in, make_message, receive
from tests.backends.redis.topology import execute
from tests.backends.redis.versions import on_every_version
from tests.support.servers.redis import RedisPair, RedisServers
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

TOPIC = "orders"
EXTERNAL = Foreign(lambda message: message)
STREAM = "reliamq:{orders/0}"
HOUR = timedelta(hours=1)
GROUPS = (GroupSpec("g"),)


@pytest.fixture
def backend(servers: RedisPair) -> RedisBackend:
    return RedisBackend(servers.url, {"partitions": 1, "request_timeout_seconds": 30, "trim_interval_seconds": 0.1})


async def declare(backend: RedisBackend, *specs: TopicSpec) -> None:
    async with backend.storage() as storage:
        await storage.declare(specs or [TopicSpec(TOPIC, GROUPS)])


async def declare_external(backend: RedisBackend) -> RedisBackend:
    await declare(backend, TopicSpec(TOPIC, GROUPS, foreign=EXTERNAL), TopicSpec(return_topic(TOPIC), GROUPS))
    return backend.with_foreign({TOPIC: EXTERNAL})


async def publish(backend: RedisBackend, *texts: str) -> None:
    async with backend.publisher() as publisher:
        batch = [make_message(TOPIC, text, None) for text in texts]
        outcomes = await publisher.send(batch, deadline=deadline_in(TIMEOUT_SECONDS))
    assert all(isinstance(outcome, Confirmation) for outcome in outcomes)


async def groups_of(backend: RedisBackend, topic: str = TOPIC) -> frozenset[str]:
    return (await backend.list_groups([topic]))[topic].names


@on_every_version
@pytest.mark.usefixtures("frequent_polls")
async def test_a_new_group_of_the_same_name_gets_only_its_own_retries(
    servers: RedisPair, backend: RedisBackend
) -> None:
    """A retry that became due is an entry of the stream, which the new group reads from its start."""
    await declare(backend)
    await publish(backend, "one")

    for _ in range(2):
        await declare(backend)
        async with backend.subscription(TOPIC, "g", lease=LEASE) as consumer:
            (first,) = await receive(consumer, 1)
            assert first.failures == 0
            assert not await consumer.settle([Retry(first, HOUR, keep_order=False)])
            assert not await consumer.receive(1, max_bytes=1 << 20, wait=POLL)

            with servers.client(servers.primary) as primary:
                primary.zunionstore(f"{STREAM}:delayed:g", {f"{STREAM}:delayed:g": 0})  # makes the retry due
            (second,) = await receive(consumer, 1)
            assert second.failures == 1
            assert not await consumer.settle([Retry(second, HOUR, keep_order=False)])

        await backend.delete_group(TOPIC, "g")
        assert execute(servers, servers.replica, "KEYS", "*:g") == [f"{STREAM}:state:g".encode()]


@on_every_version
@pytest.mark.full
@pytest.mark.parametrize("is_external", [False, True])
async def test_a_consumer_that_the_deletion_missed_does_not_create_the_group_again(
    backend: RedisBackend, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_external: bool
) -> None:
    monkeypatch.setattr("reliamq_redis.catalog.groups._has_consumers", AsyncMock(return_value=False))
    if is_external:
        backend = await declare_external(backend)
    else:
        await declare(backend)
    await publish(backend, "one")

    async with backend.subscription(TOPIC, "g", lease=timedelta(seconds=3)) as consumer:
        await consumer.settle([Ack(delivery) for delivery in await receive(consumer, 1)])
        await backend.delete_group(TOPIC, "g")
        with pytest.raises(BrokerUnavailable, match="was deleted"):
            await receive(consumer, 1)

    assert not await groups_of(backend)
    assert "lost data" not in caplog.text


@on_every_version
@pytest.mark.full
async def test_a_deleted_group_no_longer_holds_back_trimming(servers: RedisPair, backend: RedisBackend) -> None:
    def length() -> int:
        return execute(servers, servers.primary, "XLEN", STREAM)

    await declare(backend, TopicSpec(TOPIC, (GroupSpec("g"), GroupSpec("h")), retention=timedelta(0)))
    await publish(backend, *map(str, range(300)))
    await backend.delete_group(TOPIC, "h")

    async with backend.subscription(TOPIC, "g", lease=LEASE) as consumer:
        *handled, _ = await receive(consumer, 300)
        await consumer.settle([Ack(delivery) for delivery in handled])
        await eventually(lambda: length() < 300)

    await backend.delete_group(TOPIC, "g")
    assert length() == 0


@on_every_version
@pytest.mark.full
async def test_a_group_can_be_deleted_when_the_memory_is_full(servers: RedisPair, backend: RedisBackend) -> None:
    await declare(backend)

    execute(servers, servers.primary, "CONFIG SET", "maxmemory", 1)
    try:
        await backend.delete_group(TOPIC, "g")
    finally:
        execute(servers, servers.primary, "CONFIG SET", "maxmemory", 0)

    assert not await groups_of(backend)


@pytest.mark.parametrize("stream", [STREAM, TOPIC], ids=["own", "external"])
async def test_the_group_of_an_external_system_is_neither_listed_nor_deleted(
    servers: RedisPair, backend: RedisBackend, stream: str
) -> None:
    await (declare(backend) if stream == STREAM else declare_external(backend))
    execute(servers, servers.primary, "XGROUP CREATE", stream, "theirs", 0)

    assert await groups_of(backend) == {"g"}
    with pytest.raises(NotSupported):
        await backend.delete_group(TOPIC, "theirs")


@pytest.mark.full
@pytest.mark.parametrize("deployment", ["url", "sentinel_url", "cluster_url"])
async def test_a_group_of_an_external_topic_is_deleted_with_that_of_its_return_topic(
    servers: RedisServers, deployment: str
) -> None:
    operator = RedisBackend(getattr(servers, deployment), {"request_timeout_seconds": 30})
    backend = await declare_external(operator)
    await publish(backend, "one")

    for _ in range(2):  # the second group shows that the entry has stayed
        await declare_external(operator)
        async with backend.subscription(TOPIC, "g", lease=LEASE) as consumer:
            (delivery,) = await receive(consumer, 1)
            with pytest.raises(ConfigurationError, match="live consumer"):
                await operator.delete_group(TOPIC, "g")
            assert not await consumer.settle([Retry(delivery, HOUR, keep_order=False)])
        assert await groups_of(operator, return_topic(TOPIC)) == {"g"}

        await operator.delete_group(TOPIC, "g")
        assert not await groups_of(operator)
        assert not await groups_of(operator, return_topic(TOPIC))
