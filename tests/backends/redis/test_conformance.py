"""The conformance suite on Redis and Valkey: a primary with a replica, Sentinel, and Cluster."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from _pytest.mark.structures import ParameterSet
from redis import Redis

from reliamq.backends import open_backend
from reliamq.testing.conformance import *  # noqa: F403  # the conformance suite
from reliamq.testing.harness import MakeBackend
from reliamq.testing.proxy import Proxy
from tests.backends.redis.versions import servers_of
from tests.support.servers.own_redis import OwnPair
from tests.support.servers.restorable_redis import RestorableRedis, run_restorable_redis

DEPLOYMENTS = {"pair": "url", "sentinel": "sentinel_url", "cluster": "cluster_url"}
OLDEST = ("redis-6", "valkey-8")


def deployment(version: str, topology: str, *marks: pytest.MarkDecorator) -> ParameterSet:
    return pytest.param(
        (version, topology), marks=[pytest.mark.xdist_group(version), *marks], id=f"{version}-{topology}"
    )


@pytest.fixture(scope="module")
def own_pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], OwnPair]]:
    """Return a function that starts the pair of a version on first use."""
    pairs: dict[str, OwnPair] = {}

    def pair_of(kind: str) -> OwnPair:
        if kind not in pairs:
            pairs[kind] = OwnPair(tmp_path_factory.mktemp(kind), kind)
        return pairs[kind]

    yield pair_of
    for pair in pairs.values():
        pair.stop()


@pytest.fixture(
    params=[
        deployment("redis", "pair"),
        deployment("redis-7", "pair", pytest.mark.full),
        deployment("valkey", "pair", pytest.mark.full),
        deployment("redis", "sentinel", pytest.mark.soak),
        deployment("redis", "cluster", pytest.mark.soak),
        deployment("valkey", "sentinel", pytest.mark.soak),
        deployment("valkey", "cluster", pytest.mark.soak),
        *(deployment(version, "pair", pytest.mark.soak) for version in OLDEST),
    ]
)
def deployed(request: pytest.FixtureRequest) -> Iterator[tuple[str, list[Redis]]]:
    """Yield the URL of a deployment, and a client for each of its servers that may be a primary."""
    version, topology = request.param
    if version in OLDEST:
        pair = request.getfixturevalue("own_pair")(version)
        pair.reset()
        url = pair.url
        clients = [Redis(host="127.0.0.1", port=pair.primary.port)]
    else:
        servers = servers_of(request, version)
        url = getattr(servers, DEPLOYMENTS[topology])
        nodes = [servers.primary]
        if topology != "pair":
            nodes = servers.sentinel_pair if topology == "sentinel" else servers.cluster_nodes
        clients = [servers.client(node) for node in nodes]

    yield url, clients
    for client in clients:
        client.close()


@pytest.fixture
def backend_url(deployed: tuple[str, list[Redis]]) -> str:
    return f"{deployed[0]}?member_timeout_seconds=3"  # the partitions of a killed process are reassigned soon


@pytest.fixture
def make_backend(deployed: tuple[str, list[Redis]]) -> MakeBackend:
    return lambda: open_backend(deployed[0], {"redis": {"partitions": 4, "trim_interval_seconds": 0.5}})


@pytest.fixture
def make_small_backend(make_backend: MakeBackend, deployed: tuple[str, list[Redis]]) -> Iterator[MakeBackend]:
    for client in deployed[1]:
        client.config_set("maxmemory", client.info("memory")["used_memory"] + 5_000_000)
    yield make_backend
    for client in deployed[1]:
        client.config_set("maxmemory", 0)


@pytest.fixture
def kit_proxy(backend_url: str, deployed: tuple[str, list[Redis]]) -> Proxy:
    """Sentinel and Cluster advertise addresses that bypass the proxy, so the servers close connections too."""

    class ServerCuttingProxy(Proxy):
        def cut(self) -> None:
            super().cut()
            for client in deployed[1]:
                client.client_kill_filter(_type="normal", skipme=True)

    return (ServerCuttingProxy if "+" in backend_url.partition(":")[0] else Proxy)(backend_url)


@pytest.fixture(params=["redis", pytest.param("valkey", marks=pytest.mark.full("valkey"))])
def restorable_broker(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[RestorableRedis]:
    with run_restorable_redis(tmp_path, request.param) as broker:
        yield broker
