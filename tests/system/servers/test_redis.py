"""The Redis and Valkey servers of the test suite: isolation, topology, and recovery from faults."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psutil
import pytest
from redis import Redis
from redis.backoff import NoBackoff
from redis.cluster import RedisCluster
from redis.exceptions import ConnectionError as RedisConnectionError, RedisError
from redis.retry import Retry
from redis.sentinel import Sentinel

from tests.backends.redis.topology import execute
from tests.support.servers.cluster import PASSWORD, USER
from tests.support.servers.process import ServerProcess
from tests.support.servers.proxy import Proxy
from tests.support.servers.redis import SERVICE, RedisPair, RedisServers
from tests.support.waiting import wait_until

KINDS = [pytest.param(name, marks=[pytest.mark.xdist_group(name), pytest.mark.soak]) for name in ("redis", "valkey")]
AS_NOBODY = ["/usr/bin/setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]


@pytest.fixture(params=KINDS)
def servers(request: pytest.FixtureRequest) -> RedisServers:
    return request.getfixturevalue(f"breakable_{request.param}")


@pytest.fixture
def key() -> str:
    return f"test-{uuid.uuid4()}"


def role(servers: RedisServers, server: ServerProcess) -> str:
    return str(execute(servers, server, "INFO", "replication")["role"])


def roles(servers: RedisServers, nodes: Sequence[ServerProcess]) -> list[str]:
    return [role(servers, server) for server in nodes]


def add(servers: RedisServers, server: ServerProcess, key: str) -> None:
    """Add an entry, and wait until the replica has it."""
    with servers.client(server) as client:
        client.xadd(key, {"is": "confirmed"})
        assert client.wait(1, 60_000) == 1


def length(servers: RedisServers, server: ServerProcess, key: str) -> int:
    return int(execute(servers, server, "XLEN", key))


def connected_to_cluster(servers: RedisServers) -> RedisCluster:
    port = servers.ports[servers.cluster_nodes[0]].plain
    return RedisCluster(host="127.0.0.1", port=port, username=USER, password=PASSWORD)


def kill_at_once(nodes: Sequence[ServerProcess]) -> None:
    with ThreadPoolExecutor(len(nodes)) as pool:
        list(pool.map(ServerProcess.kill, nodes))


@pytest.mark.xdist_group("redis")
@pytest.mark.parametrize("name", ["first", "second"])
def test_a_test_does_not_see_the_keys_of_another(redis: RedisPair, name: str) -> None:
    for server in redis.data_nodes:
        assert execute(redis, server, "INFO", "keyspace") == {}

    with redis.client(redis.primary) as client:
        client.mset({name: 1, "other database": 1})
        client.move("other database", 3)

    if isinstance(redis, RedisServers):
        add(redis, redis.current_primary(), name)
        with connected_to_cluster(redis) as client:
            client.set(name, 1)


def test_all_three_deployments_run(servers: RedisServers) -> None:
    assert role(servers, servers.primary) == "master"
    assert role(servers, servers.replica) == "slave"
    assert sorted(roles(servers, servers.sentinel_pair)) == ["master", "slave"]
    assert sorted(roles(servers, servers.cluster_nodes)) == ["master"] * 3 + ["slave"] * 3
    for server in servers.servers:
        name = psutil.Process(server.pid).name()
        assert name == f"{servers.product}-server"  # not a wrapper shell


def test_the_test_user_and_the_default_user_can_authenticate(servers: RedisServers) -> None:
    for server in (servers.primary, servers.sentinels[0], servers.cluster_nodes[0]):
        assert execute(servers, server, "ACL WHOAMI") == USER
        with Redis("127.0.0.1", servers.ports[server].plain) as anonymous:
            assert anonymous.execute_command("ACL WHOAMI") == "default"


def test_a_replicated_entry_survives_a_kill_of_the_primary(servers: RedisServers, key: str) -> None:
    add(servers, servers.primary, key)
    servers.primary.kill()
    with pytest.raises(RedisConnectionError):
        execute(servers, servers.primary, "PING")

    servers.primary.start()
    servers.wait_until_healthy()

    assert length(servers, servers.primary, key) == length(servers, servers.replica, key) == 1


def test_sentinels_promote_the_replica_and_the_old_primary_follows_it(servers: RedisServers, key: str) -> None:
    old = servers.current_primary()
    [new] = [server for server in servers.sentinel_pair if server is not old]
    add(servers, old, key)
    old.kill()
    wait_until(lambda: servers.current_primary() is new)
    execute(servers, new, "XADD", key, "*", "is", "not confirmed")  # there is no replica now

    old.start()
    servers.wait_until_healthy()

    assert (role(servers, old), role(servers, new)) == ("slave", "master")
    assert servers.current_primary() is new
    assert length(servers, old, key) == 2


def test_a_client_discovers_the_primary_through_sentinel(servers: RedisServers) -> None:
    addresses = [("127.0.0.1", servers.ports[sentinel].plain) for sentinel in servers.sentinels]
    credentials = {"username": USER, "password": PASSWORD}
    found: Any = Sentinel(addresses, sentinel_kwargs=credentials, **credentials)  # type: ignore[no-untyped-call]

    assert found.discover_master(SERVICE) == ("127.0.0.1", servers.ports[servers.current_primary()].plain)
    with found.master_for(SERVICE) as client:
        assert client.info("replication")["role"] == "master"
    for sentinel in found.sentinels:
        sentinel.close()


def test_the_cluster_serves_every_slot(servers: RedisServers, key: str) -> None:
    for node in servers.cluster_nodes:
        assert execute(servers, node, "CLUSTER INFO")["cluster_slots_ok"] == "16384"
    with connected_to_cluster(servers) as client:
        for number in range(30):
            client.xadd(f"{key}-{number}", {"is": "somewhere"})
        assert sum(client.xlen(f"{key}-{number}") for number in range(30)) == 30


def test_a_replica_of_the_cluster_takes_over_from_its_primary(servers: RedisServers) -> None:
    old = next(node for node in servers.cluster_nodes if role(servers, node) == "master")
    replica_port = execute(servers, old, "INFO", "replication")["slave0"]["port"]
    [new] = [node for node in servers.cluster_nodes if servers.ports[node].plain == replica_port]
    old.kill()
    wait_until(lambda: role(servers, new) == "master")

    old.start()
    servers.wait_until_healthy()

    assert role(servers, old) == "slave"


def test_entries_survive_a_kill_of_all_servers(servers: RedisServers, key: str) -> None:
    add(servers, servers.primary, key)
    add(servers, servers.current_primary(), key)
    with connected_to_cluster(servers) as client:
        client.xadd(key, {"is": "on disk"})
    identities = [execute(servers, node, "CLUSTER MYID") for node in servers.cluster_nodes]

    kill_at_once(servers.servers)
    servers.start()
    servers.wait_until_healthy()

    assert length(servers, servers.primary, key) == 1
    assert length(servers, servers.current_primary(), key) == 1
    with connected_to_cluster(servers) as client:
        assert client.xlen(key) == 1
    assert [execute(servers, node, "CLUSTER MYID") for node in servers.cluster_nodes] == identities  # the same Cluster


def test_a_paused_primary_does_not_reply_until_it_is_resumed(servers: RedisServers) -> None:
    servers.primary.pause()
    with pytest.raises(RedisError), servers.client(servers.primary, timeout=1) as client:
        client.ping()
    assert servers.primary.running
    servers.primary.resume()

    assert execute(servers, servers.primary, "PING")


def test_a_client_authenticates_over_tls(servers: RedisServers) -> None:
    for server in (servers.primary, servers.replica):
        with Redis(
            host="127.0.0.1",
            port=servers.ports[server].secure,
            username=USER,
            password=PASSWORD,
            ssl=True,
            ssl_ca_certs=str(servers.certificate_authority),
        ) as client:
            assert client.execute_command("ACL WHOAMI") == USER
    assert str(servers.ports[servers.primary].secure) in servers.secure_url


def test_a_proxy_in_front_of_the_primary_cuts_a_client_off(servers: RedisServers) -> None:
    ports = servers.ports[servers.primary]
    with Proxy(ports.proxied, ports.plain) as proxy, Redis(port=ports.proxied, retry=Retry(NoBackoff(), 0)) as client:
        assert client.ping()
        proxy.refuse()  # after a cut, the client would just reconnect
        with pytest.raises(RedisConnectionError):
            client.ping()
        assert proxy.bytes_up
        assert proxy.bytes_down


def test_only_the_primary_of_the_pair_may_be_killed_by_the_proof(servers: RedisServers) -> None:
    assert list(servers.breakable) == [servers.primary]
    command = [sys.executable, "-m", "tests.support.servers", servers.name, "list"]
    assert subprocess.run(command, check=True, capture_output=True, text=True).stdout == "1\n"


@pytest.mark.skipif(os.geteuid() != 0, reason="the other tests ran as an unprivileged user")
def test_an_unprivileged_user_can_run_all_servers(servers: RedisServers) -> None:
    folder = Path(tempfile.mkdtemp(prefix=f"reliamq-{servers.name}-"))  # pytest's own folders are closed to others
    type(servers).prepare(folder)
    own = type(servers).of(folder)
    subprocess.run(["/bin/chown", "-R", "nobody:nogroup", str(folder)], check=True)
    for server in own.servers:
        server.command = [*AS_NOBODY, *server.command]
    try:
        own.start()
        own.wait_until_healthy()
        users = {psutil.Process(server.pid).username() for server in own.servers}
        assert users == {"nobody"}
    finally:
        kill_at_once(own.servers)
        shutil.rmtree(folder)
