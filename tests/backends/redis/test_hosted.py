"""Servers as managed services run them: some commands are disabled, and idle connections are closed."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import anyio
import pytest

from reliamq import Reliamq
from reliamq.settings import Settings
from reliamq.spi import Confirmation, Durability, DurabilityError, Severity
from reliamq_redis.catalog.dead_letters import open_dead_letters
from reliamq_redis.leases.provider import RedisLeases
from reliamq_redis.settings import RedisSettings, read_settings
from tests.backends.redis.helpers import LEASE, deadline_in, declare, make_message, outcome_of, publishing, record_of
from tests.backends.redis.versions import ALL_VERSIONS
from tests.support.servers.cluster import free_ports
from tests.support.servers.own_redis import PORTS, OwnServer
from tests.support.servers.proxy import Proxy
from tests.support.servers.redis import RedisServers
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.anyio


@pytest.fixture(params=ALL_VERSIONS)
def url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """The URL of a server without the commands that wait for replicas."""
    commands = ["WAIT"] if request.param == "redis-7" else ["WAIT", "WAITAOF"]
    server = OwnServer(tmp_path / "own", request.param, "".join(f'rename-command {name} ""\n' for name in commands))
    yield f"redis://127.0.0.1:{server.port}"
    server.process.kill()


@pytest.mark.parametrize(("replicas", "durability"), [(0, Durability.FSYNCED), (1, Durability.DEVELOPMENT)])
async def test_a_server_without_wait_works_if_no_replica_is_required(
    url: str, replicas: int, durability: Durability
) -> None:
    settings = read_settings(url, {"replicas": replicas})
    topic = await declare(settings, "g", durability=durability)
    async with publishing(settings) as publisher, open_dead_letters(settings) as dead_letters:
        assert await outcome_of(publisher, make_message(topic, "one")) == "confirmed"
        assert [
            type(outcome)
            for outcome in await dead_letters.add([record_of(topic, "dead")], deadline=deadline_in(TIMEOUT_SECONDS))
        ] == [Confirmation]
    leases = RedisLeases(url, {"replicas": replicas}, durability)
    async with leases.lock() as lock, lock.hold("nightly", lease=LEASE, wait=LEASE):
        pass


async def test_an_application_that_needs_replicas_does_not_start_on_a_server_without_wait(url: str) -> None:
    app = Reliamq(Settings(broker=url))
    with pytest.raises(DurabilityError, match="WAIT is not supported"):
        async with app:
            pass


@pytest.fixture
def cache_url(tmp_path: Path) -> Iterator[str]:
    """The URL of a primary with a replica that, like ElastiCache, have no AOF and cannot be configured by a client."""
    config = "appendonly no\nmaxmemory-policy volatile-lru\n"
    config += "".join(f'rename-command {name} ""\n' for name in ("CONFIG", "ACL", "REPLICAOF"))

    with ExitStack() as stack:
        primary = OwnServer(tmp_path / "primary", "redis", config)
        stack.callback(primary.process.kill)
        replica = OwnServer(tmp_path / "replica", "redis", f"replicaof 127.0.0.1 {primary.port}\n{config}")
        stack.callback(replica.process.kill)

        wait_until(lambda: primary.info().get("slave0", {}).get("state") == "online")
        yield f"redis://127.0.0.1:{primary.port}"


@pytest.mark.full
@pytest.mark.server
async def test_a_service_without_an_aof_is_refused_and_no_fix_needs_a_disabled_command(cache_url: str) -> None:
    app = Reliamq(Settings(broker=cache_url))
    with pytest.raises(DurabilityError, match=r"appendonly is no.*ElastiCache"):
        async with app:
            pass

    findings = await app.audit()

    assert any(finding.severity is Severity.UNSEEN and "appendfsync" in finding.found for finding in findings)
    assert any("maxmemory-policy to noeviction in the parameter group" in finding.fix for finding in findings)
    assert [finding.fix for finding in findings if re.search("redis-cli|SETUSER|REPLICAOF", finding.fix)] == []


@pytest.mark.server
async def test_a_service_without_an_aof_works_if_no_durability_is_required(cache_url: str) -> None:
    settings = read_settings(cache_url, {})
    topic = await declare(settings, "g", durability=Durability.DEVELOPMENT)

    async with Reliamq(Settings(broker=cache_url, durability="development")), publishing(settings) as publisher:
        assert await outcome_of(publisher, make_message(topic, "one")) == "confirmed"


async def test_idle_connections_that_the_server_closed_cause_no_error(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    leases = RedisLeases(settings.url, settings.model_dump(include={"username", "password"}), Durability.REPLICATED)
    async with leases.lock() as lock, open_dead_letters(settings) as dead_letters:
        for _ in range(3):
            async with lock.hold(topic, lease=LEASE, wait=LEASE):
                pass
            assert [
                type(outcome)
                for outcome in await dead_letters.add([record_of(topic, "dead")], deadline=deadline_in(TIMEOUT_SECONDS))
            ] == [Confirmation]
            with servers.client(servers.primary) as primary:
                primary.client_kill_filter(_type="normal", skipme=True)
            await anyio.sleep(0.1)


@pytest.mark.full
async def test_idle_connections_are_not_reused_after_a_failover_behind_a_stable_address(tmp_path: Path) -> None:
    """P2: they lead to the former primary, which refuses every write from then on."""
    old = OwnServer(tmp_path / "old", "redis")
    new = OwnServer(tmp_path / "new", "redis", f"replicaof 127.0.0.1 {old.port}\n")
    (port,) = free_ports(1, PORTS)
    try:
        with Proxy(port, old.port) as proxy:
            settings = read_settings(f"redis://127.0.0.1:{port}", {"replicas": 0})
            topic = await declare(settings, "g", durability=Durability.FSYNCED)
            async with publishing(settings) as publisher:
                assert await outcome_of(publisher, make_message(topic, "one")) == "confirmed"
                await eventually(lambda: new.info().get("slave_repl_offset") == old.info()["master_repl_offset"])
                new("REPLICAOF", "NO", "ONE")
                old("REPLICAOF", "127.0.0.1", new.port)
                second = asyncio.create_task(outcome_of(publisher, make_message(topic, "two")))
                await eventually(lambda: "errorstat_READONLY" in old.info())  # the address still leads there
                proxy.target = new.port
                assert await second == "confirmed"
    finally:
        for server in (old, new):
            server.process.kill()
