"""Leases end in their usual time when the server's wall clock steps back."""

import asyncio
import struct
import subprocess
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from reliamq.spi import Durability
from reliamq_redis.catalog.names import PartitionKeys, TopicKeys
from reliamq_redis.consuming.lease import PartitionLease
from reliamq_redis.consuming.membership import JOIN
from reliamq_redis.leases.provider import RedisLeases
from reliamq_redis.publisher import open_publisher
from reliamq_redis.settings import read_settings
from reliamq_redis.wire.servers import open_servers
from tests import ROOT
from tests.backends.redis.helpers import deadline_in, declare, drain, make_message
from tests.support.installing import system_program
from tests.support.servers.own_redis import OwnServer
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually, wait_until

pytestmark = [pytest.mark.full, pytest.mark.anyio]

CLOCK_SOURCE = ROOT / "tests" / "system" / "chaos" / "infrastructure" / "clock.c"
STEP_SECONDS = 3600


class ServerWithClock:
    """A private server whose wall clock the test controls."""

    def __init__(self, folder: Path) -> None:
        library = folder / "clock.so"
        subprocess.run(
            [system_program("gcc", "gcc"), "-shared", "-fPIC", "-o", library, CLOCK_SOURCE, "-ldl"], check=True
        )
        self._offset = folder / "offset"
        self._offset.write_bytes(struct.pack("q", 0))

        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("LD_PRELOAD", str(library))
            patch.setenv("CLOCK_OFFSET_FILE", str(self._offset))
            self.server = OwnServer(folder / "server", "redis")

        self.url = f"redis://127.0.0.1:{self.server.port}?replicas=0&partitions=1&member_timeout_seconds=2"

    def step_back(self) -> None:
        before, _ = self.server("TIME")
        with self._offset.open("r+b") as file:
            file.write(struct.pack("q", -STEP_SECONDS))

        wait_until(lambda: self.server("TIME")[0] < before)  # the server caches the time


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[ServerWithClock]:
    broker = ServerWithClock(tmp_path)
    yield broker
    broker.server.process.kill()


async def test_the_stream_of_a_dead_consumer_is_taken_over(broker: ServerWithClock) -> None:
    settings = read_settings(broker.url, {})
    topic = await declare(settings, "g", durability=Durability.FSYNCED)
    async with open_publisher(settings) as publisher:
        await publisher.send([make_message(topic, "one")], deadline=deadline_in(TIMEOUT_SECONDS))

    # Simulates a crashed consumer. Its name sorts first, so the only stream is assigned to it.
    async with open_servers(settings) as servers:
        await servers.run(JOIN, [TopicKeys(topic).members("g")], ["0 dead", 2000])
        assert await PartitionLease(servers, PartitionKeys(topic, 0, "g"), "0 dead", 2, "dead").acquire()
    broker.step_back()

    assert [received.body for received in await drain(settings, topic, 1)] == [b"one"]


async def test_a_live_consumer_keeps_its_stream(broker: ServerWithClock) -> None:
    keys = PartitionKeys("orders", 0, "g")

    async with open_servers(read_settings(broker.url, {})) as servers:
        assert await PartitionLease(servers, keys, "owner", 300, "owner").acquire()
        broker.step_back()

        rival = PartitionLease(servers, keys, "rival", 0.001, "rival")
        assert await rival.acquire() is None
        await asyncio.sleep(0.01)
        assert await rival.acquire() is None


async def test_a_released_lock_stays_free(broker: ServerWithClock) -> None:
    async with RedisLeases(broker.url, {}, Durability.FSYNCED).lock() as lock:
        async with lock.hold("report", lease=timedelta(seconds=30), wait=timedelta()):
            pass
        broker.step_back()

        assert await lock.take("report", 30) is not None


async def test_a_lock_lasts_for_its_lease_and_no_longer(broker: ServerWithClock) -> None:
    async with RedisLeases(broker.url, {}, Durability.FSYNCED).lock() as lock:
        assert await lock.take("held", 300) is not None
        first_token = await lock.take("abandoned", 2)
        broker.step_back()

        async def take_abandoned() -> int | None:
            assert await lock.take("held", 0.001) is None
            return await lock.take("abandoned", 2)

        next_token = await eventually(take_abandoned)

    assert next_token > first_token
