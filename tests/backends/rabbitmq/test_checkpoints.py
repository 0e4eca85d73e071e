"""Checkpoints on RabbitMQ: concurrency, bounded storage and permissions (S5)."""

from __future__ import annotations

import asyncio

import pytest

from reliamq.spi import NotPermitted
from reliamq_rabbitmq.catalog.checkpoints import open_checkpoints
from reliamq_rabbitmq.catalog.names import checkpoint_queue
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Received
from reliamq_rabbitmq.wire.connection import open_connection
from reliamq_rabbitmq.wire.journal import open_journal
from tests.backends.rabbitmq.conftest import settings_for
from tests.backends.rabbitmq.test_permissions import WORKS
from tests.support.servers.rabbitmq import RabbitmqCluster

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]


@pytest.mark.full
async def test_concurrent_workers_never_read_less_than_was_confirmed_and_old_records_are_removed(
    settings: RabbitmqSettings, topic: str
) -> None:
    groups = [(topic, "g")]
    confirmed = 0

    async def work(first: int) -> None:
        nonlocal confirmed
        async with open_checkpoints(settings) as checkpoints:
            for value in range(first, 60, 4):
                expected = confirmed
                assert (await checkpoints.read(groups))[0] >= expected
                await checkpoints.write(groups, value)
                confirmed = max(confirmed, value)
            await checkpoints.read(groups)

    await asyncio.gather(*[work(first) for first in range(1, 5)])

    records: list[Received] = []
    async with (
        open_connection(settings, "test") as connection,
        open_journal(connection, settings, checkpoint_queue(topic, "g"), records.append) as journal,
    ):
        await journal.read_all()
    assert [record.body for record in records] == [b"59"]


async def test_the_documented_permissions_of_a_worker_suffice(rabbitmq: RabbitmqCluster, topic: str) -> None:
    def settings_of(user: str) -> RabbitmqSettings:
        return settings_for(rabbitmq, rabbitmq.url_as(user))

    with rabbitmq.user(**{**WORKS, "configure": "^$"}) as user:
        async with open_checkpoints(settings_of(user)) as checkpoints:
            with pytest.raises(NotPermitted):
                await checkpoints.read([(topic, "g")])

    with rabbitmq.user(**WORKS) as user:
        async with open_checkpoints(settings_of(user)) as checkpoints:
            await checkpoints.write([(topic, "g")], 7)
            assert await checkpoints.read([(topic, "g")]) == [7]


@pytest.mark.full
async def test_processes_that_start_together_read_new_queues_without_an_error(settings: RabbitmqSettings) -> None:
    """RabbitMQ closes a connection that consumes from a queue while another process is still creating it."""
    groups = [(f"topic-{number}", "g") for number in range(10)]

    async def read(delay: float) -> list[int]:
        values: list[int] = []
        async with open_checkpoints(settings) as checkpoints:
            for group in groups:
                await barrier.wait()
                await asyncio.sleep(delay)
                values += await checkpoints.read([group])
        return values

    delays = (0, 0.005, 0.01, 0.02, 0.04)
    barrier = asyncio.Barrier(len(delays))
    async with asyncio.TaskGroup() as tasks:
        readers = [tasks.create_task(read(delay)) for delay in delays]

    assert [reader.result() for reader in readers] == [[0] * len(groups)] * len(delays)
