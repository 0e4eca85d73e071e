"""Connections are opened and closed through aio-pika, without leaks and without automatic reconnects."""

from __future__ import annotations

import asyncio
import gc
import logging
import uuid
from contextlib import nullcontext
from itertools import product

import pytest
from aiormq.exceptions import ChannelAccessRefused

from reliamq.spi import BrokerUnavailable, GroupSpec, TopicSpec
from reliamq_rabbitmq.catalog.topology import count_partitions, exchange_exists, open_topology
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.storage import open_storage
from reliamq_rabbitmq.wire.channel import Channel, ConnectionLost, PublishResult
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import close, new_channel, open_connection, translate_errors
from reliamq_rabbitmq.wire.journal import expired_marker
from tests.backends.rabbitmq.conftest import deadline
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]


async def test_a_cancellation_at_the_end_of_the_handshake_leaves_no_connection(
    settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened = []
    handshake_done = asyncio.Event()

    async def never_ready(connection: object) -> None:
        opened.append(connection)
        handshake_done.set()
        await asyncio.Event().wait()

    async def open_and_close() -> None:
        async with open_storage(settings.model_copy(update={"servers": settings.servers[:1]})):
            pass

    # aio-pika awaits this after the handshake, and before it stores the aiormq connection
    monkeypatch.setattr("aiormq.Connection.ready", never_ready)
    opening = asyncio.create_task(open_and_close())
    await handshake_done.wait()
    opening.cancel()
    await asyncio.wait({opening})

    assert opening.cancelled()
    await eventually(lambda: opened[0].is_closed)


async def test_a_connection_that_the_broker_closed_is_not_reopened(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings
) -> None:
    async with open_storage(settings.model_copy(update={"servers": settings.servers[:1]})) as storage:
        rabbitmq.evaluate(
            '[rabbit_networking:close_connection(C, "test") || C <- rabbit_networking:local_connections()]'
        )

        with pytest.raises(BrokerUnavailable):
            await storage.declare([TopicSpec(f"test-{uuid.uuid4()}", (GroupSpec("g"),))])


async def test_a_closed_connection_declares_nothing(settings: RabbitmqSettings) -> None:
    async with open_connection(settings, "test") as connection:
        await close(connection)

        assert connection.is_closed
        with pytest.raises(BrokerUnavailable), translate_errors(settings, "declaring"):
            async with open_topology(connection, settings):
                pass


async def test_declaring_closes_its_channel(settings: RabbitmqSettings) -> None:
    topic = f"test-{uuid.uuid4()}"
    async with open_connection(settings, "test") as connection:
        async with open_topology(connection, settings) as topology:
            await topology.declare_partition_count(topic, "g", 1)

        assert not connection.underlying.channels
        assert await count_partitions(connection, settings, topic, "g") == 1


async def test_many_concurrent_refusals_leave_the_connection_and_its_channel_numbers_usable(
    settings: RabbitmqSettings,
) -> None:
    async def look_up() -> None:
        for _ in range(5):
            assert not await exchange_exists(connection, settings, "missing")

    async with open_connection(settings, "test") as connection:
        connection.underlying.connection_tune.channel_max = 128  # so that the numbers are reused
        await asyncio.gather(*[look_up() for _ in range(50)])


async def test_more_channels_than_fit_in_the_write_queue_can_publish_at_once(settings: RabbitmqSettings) -> None:
    async with open_connection(settings, "test") as connection:
        channels = [await new_channel(connection, settings, confirms=True) for _ in range(30)]
        publishes = [channel.publish([expired_marker("missing")], deadline=deadline()) for channel in channels]

        assert await asyncio.gather(*publishes) == [[PublishResult.RETURNED]] * len(channels)


async def test_a_cancelled_request_ends_only_its_own_channel(settings: RabbitmqSettings) -> None:
    async with open_connection(settings, "test") as connection:
        channel = await new_channel(connection, settings)
        request = asyncio.create_task(channel.flush(1))
        while connection.underlying.write_queue.empty():
            await asyncio.sleep(0)
        request.cancel()
        await asyncio.wait({request})

        with pytest.raises(ConnectionLost):
            await channel.ack([1])
        assert await exchange_exists(connection, settings, "amq.fanout")


@pytest.mark.parametrize("exchange", ["amq.fanout", "missing"])
async def test_a_lookup_that_is_cancelled_at_any_point_logs_nothing_and_frees_its_channel(
    settings: RabbitmqSettings, exchange: str, caplog: pytest.LogCaptureFixture
) -> None:
    """A stopping process cancels its requests, including those that the broker is about to refuse."""
    async with open_connection(settings, "test") as connection:
        for writes, iterations in product(range(3), range(8)):
            lookup = asyncio.create_task(exchange_exists(connection, settings, exchange))
            for _ in range(writes):
                await next_write(connection)
            for _ in range(iterations):
                await asyncio.sleep(0)
            lookup.cancel()
            await asyncio.wait({lookup})

        await eventually(lambda: not connection.underlying.channels)
        assert await exchange_exists(connection, settings, "amq.fanout")

    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING] == []


async def next_write(connection: Connection) -> None:
    queue = connection.underlying.write_queue
    for is_empty in (False, True):
        while queue.empty() is not is_empty:
            await asyncio.sleep(0)


@pytest.mark.full
@pytest.mark.parametrize("refused", [False, True])
async def test_repeated_declarations_do_not_accumulate_on_a_connection(
    settings: RabbitmqSettings, refused: bool
) -> None:
    """A worker that may not declare a deleted queue keeps trying, on the same connection."""
    topic = f"test-{uuid.uuid4()}"
    group = "amq.reserved" if refused else "g"  # the broker refuses names with this prefix

    async def futures_after(connection: Connection, declarations: int) -> int:
        for _ in range(declarations):
            with pytest.raises(ChannelAccessRefused) if refused else nullcontext():
                async with open_topology(connection, settings) as topology:
                    await topology.declare_partition_count(topic, group, 1)

        gc.collect()
        return sum(type(candidate) is asyncio.Future for candidate in gc.get_objects())

    async with open_connection(settings, "test") as connection:
        before = await futures_after(connection, 1)

        assert await futures_after(connection, 50) < before + 25


@pytest.mark.full
async def test_channels_that_a_slow_broker_opens_one_by_one_do_not_time_out(
    settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All subscriptions of a new worker open their channels at once."""
    impatient = settings.model_copy(update={"request_timeout_seconds": 3.0})
    reader = asyncio.Lock()
    open_at_once = Channel.open

    async def open_slowly(channel: Channel) -> None:
        async with reader:
            await asyncio.sleep(0.1)
            await open_at_once(channel)

    monkeypatch.setattr(Channel, "open", open_slowly)
    async with open_connection(settings, "test") as connection:
        channels = await asyncio.gather(*(new_channel(connection, impatient) for _ in range(40)))

        assert all(channel.is_alive for channel in channels)
