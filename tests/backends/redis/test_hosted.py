"""Servers as hosting services run them: commands are missing, and idle connections are ended."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import anyio
import pytest

from reliamq import Reliamq
from reliamq.settings import Settings
from reliamq.spi import Confirmation, Durability, DurabilityError
from reliamq_redis.catalog.dead_letters import open_dead_letters
from reliamq_redis.leases.provider import RedisLeases
from reliamq_redis.settings import RedisSettings, read_settings
from tests.backends.redis.steps import LEASE, declare, message, outcome_of, publishing, record_of, soon
from tests.support.servers.cluster import free_ports
from tests.support.servers.own_redis import PORTS, OwnServer
from tests.support.servers.proxy import Proxy
from tests.support.servers.redis import RedisServers

pytestmark = pytest.mark.anyio
WITHOUT = {"redis": 'rename-command WAIT ""\n', "valkey": 'rename-command WAIT ""\nrename-command WAITAOF ""\n'}


@pytest.fixture(params=[pytest.param(kind, marks=pytest.mark.xdist_group(kind)) for kind in WITHOUT])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """The URL of a server that does not know how to wait for replicas."""
    server = OwnServer(tmp_path / "own", request.param, WITHOUT[request.param])
    yield f"redis://127.0.0.1:{server.port}"
    server.process.kill()


@pytest.mark.parametrize(("replicas", "durability"), [(0, Durability.FSYNCED), (1, Durability.DEVELOPMENT)])
async def test_a_server_without_wait_serves_whoever_asks_for_no_replicas(
    url: str, replicas: int, durability: Durability
) -> None:
    settings = read_settings(url, {"replicas": replicas})
    topic = await declare(settings, "g", durability=durability)
    async with publishing(settings) as publisher, open_dead_letters(settings) as dead_letters:
        assert await outcome_of(publisher, message(topic, "one")) == "confirmed"
        assert [type(one) for one in await dead_letters.add([record_of(topic, "dead")], deadline=soon())] == [
            Confirmation
        ]
    leases = RedisLeases(url, {"replicas": replicas}, durability)
    async with leases.lock() as lock, lock.hold("nightly", lease=LEASE, wait=LEASE):
        pass


async def test_an_application_that_needs_replicas_does_not_start_on_a_server_without_wait(url: str) -> None:
    app = Reliamq(Settings(broker=url))
    with pytest.raises(DurabilityError, match="WAIT is not supported"):
        async with app:
            pass


async def test_connections_that_the_server_ended_while_they_were_idle_are_no_error(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    leases = RedisLeases(settings.url, settings.model_dump(include={"username", "password"}), Durability.REPLICATED)
    async with leases.lock() as lock, open_dead_letters(settings) as dead_letters:
        for _ in range(3):
            async with lock.hold(topic, lease=LEASE, wait=LEASE):
                pass
            assert [type(one) for one in await dead_letters.add([record_of(topic, "dead")], deadline=soon())] == [
                Confirmation
            ]
            with servers.client(servers.primary) as primary:
                primary.client_kill_filter(_type="normal", skipme=True)
            await anyio.sleep(0.1)


@pytest.mark.xdist_group("valkey")
async def test_after_a_failover_behind_a_name_that_stays_idle_connections_are_not_used_again(tmp_path: Path) -> None:
    """P2: they lead to the former primary, which refuses every write from then on."""
    old = OwnServer(tmp_path / "old", "valkey")
    new = OwnServer(tmp_path / "new", "valkey", f"replicaof 127.0.0.1 {old.port}\n")
    (port,) = free_ports(1, PORTS)
    try:
        with Proxy(port, old.port) as proxy:
            settings = read_settings(f"redis://127.0.0.1:{port}", {"replicas": 0})
            topic = await declare(settings, "g", durability=Durability.FSYNCED)
            async with publishing(settings) as publisher:
                assert await outcome_of(publisher, message(topic, "one")) == "confirmed"
                while new.info().get("slave_repl_offset") != old.info()["master_repl_offset"]:
                    await anyio.sleep(0.05)
                new("REPLICAOF", "NO", "ONE")
                old("REPLICAOF", "127.0.0.1", new.port)
                second = asyncio.create_task(outcome_of(publisher, message(topic, "two")))
                await anyio.sleep(1)  # so long the name still leads to the former primary
                proxy.target = new.port
                assert await second == "confirmed"
    finally:
        for server in (old, new):
            server.process.kill()
