"""Redis answers each request in time, but an operation of several round trips takes longer than a request may."""

from __future__ import annotations

from datetime import timedelta

import pytest

from reliamq.spi import Ack, Confirmation, InDoubt, Rejection
from reliamq_redis.backend import RedisBackend
from tests.backends.redis.helpers import deadline_in, declare, make_message, receive
from tests.support.servers.round_trips import CountingProxy, RoundTrips
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("redis"), pytest.mark.full]


async def test_a_connection_opens_although_its_handshake_outlasts_the_request_timeout(servers, proxy):
    backend = RedisBackend(servers.proxied_url, {"request_timeout_seconds": 2})
    expected = await RedisBackend(servers.url).read_identity()
    proxy.delay(0.55)

    assert await backend.read_identity() == expected


async def test_a_consumer_keeps_its_partition_with_two_seconds_for_each_round_trip(servers, proxy, topic, caplog):
    async with (
        RedisBackend(servers.url).publisher() as publisher,
        RedisBackend(servers.proxied_url).subscription(topic, "g", lease=timedelta(seconds=30)) as consumer,
    ):
        for number in range(5):
            await publisher.send([make_message(topic, str(number))], deadline=deadline_in(TIMEOUT_SECONDS))
            (delivery,) = await receive(consumer, 1)
            assert await consumer.settle([Ack(delivery)]) == []
            proxy.delay(1)
        proxy.heal()

    assert "acquiring it again" not in caplog.text


async def test_a_publisher_whose_deadlines_pass_keeps_its_connections_and_gets_through(servers, proxy, topic):
    async with RedisBackend(servers.proxied_url).publisher() as publisher:

        async def send(seconds):
            (outcome,) = await publisher.send([make_message(topic, "late")], deadline=deadline_in(seconds))
            return outcome

        assert isinstance(await send(TIMEOUT_SECONDS), Confirmation)
        connections = proxy.accepted
        proxy.delay(0.3)
        assert isinstance(await send(0.1), InDoubt)

        assert not isinstance(await send(0.1), Confirmation)  # its connection is busy, and another opens too late
        proxy.heal()
        assert isinstance(await send(TIMEOUT_SECONDS), Confirmation)
        assert proxy.connections == proxy.accepted > connections


async def test_the_first_batch_for_thirty_topics_does_not_look_them_up_one_by_one(servers, settings):
    topics = [await declare(settings, "g") for _ in range(30)]
    ports = servers.ports[servers.primary]
    round_trips = RoundTrips()

    with CountingProxy(ports.proxied, ports.plain, round_trips) as proxy:
        async with RedisBackend(servers.proxied_url).publisher() as publisher:
            proxy.delay(0.01)
            before = round_trips.sequential
            batch = [make_message(topic, "first") for topic in topics]
            outcomes = await publisher.send(batch, deadline=deadline_in(TIMEOUT_SECONDS))

    assert {type(outcome) for outcome in outcomes} == {Confirmation}
    assert round_trips.sequential - before < len(topics)


async def test_a_message_is_not_written_after_its_deadline(servers, topic):
    backend = RedisBackend(servers.url)
    async with backend.publisher() as publisher:
        await publisher.send([make_message(topic, "first")], deadline=deadline_in(TIMEOUT_SECONDS))
        (outcome,) = await publisher.send([make_message(topic, "late")], deadline=deadline_in(0))
        await publisher.send([make_message(topic, "last")], deadline=deadline_in(TIMEOUT_SECONDS))

    async with backend.subscription(topic, "g", lease=timedelta(seconds=30)) as consumer:
        deliveries = await receive(consumer, 2)

    assert isinstance(outcome, Rejection)
    assert [delivery.message.body for delivery in deliveries] == [b"first", b"last"]
