"""Redis and Valkey keep every promise: a primary with a replica, behind Sentinels, and as a Cluster."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from _pytest.mark.structures import ParameterSet
from redis import Redis

from reliamq.backends import open_backend
from reliamq.testing.conformance import *  # noqa: F403  # the kit's tests
from reliamq.testing.harness import MakeBackend
from reliamq.testing.proxy import Proxy
from tests.support.servers.own_redis import OwnPair
from tests.support.servers.restorable_redis import RestorableRedis, run_restorable_redis

KINDS = ("redis", "valkey")
DEPLOYMENTS = {"pair": "url", "sentinel": "sentinel_url", "cluster": "cluster_url"}


OLDEST = ("redis-6", "valkey-8")


def deployments() -> Iterator[ParameterSet]:
    """All of both kinds.  Every test run has a pair of the newest Valkey; the others are long forms."""
    for kind in KINDS:
        for deployment in DEPLOYMENTS:
            marks = [pytest.mark.xdist_group(kind)]
            if (kind, deployment) != ("valkey", "pair"):
                marks.append(pytest.mark.soak)
            yield pytest.param((kind, deployment), marks=marks, id=f"{kind}-{deployment}")
    for kind in OLDEST:
        yield pytest.param((kind, "own"), marks=[pytest.mark.xdist_group(kind), pytest.mark.soak], id=f"{kind}-pair")


@pytest.fixture(scope="module")
def own_pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], OwnPair]]:
    """Starts a pair of a version when it is asked for first."""
    pairs: dict[str, OwnPair] = {}

    def of(kind: str) -> OwnPair:
        if kind not in pairs:
            pairs[kind] = OwnPair(tmp_path_factory.mktemp(kind), kind)
        return pairs[kind]

    yield of
    for pair in pairs.values():
        pair.stop()


@pytest.fixture(params=list(deployments()))
def deployed(request: pytest.FixtureRequest) -> Iterator[tuple[str, list[Redis]]]:
    """Give the URL of a deployment, and a client for each of its servers that may be a primary."""
    kind, deployment = request.param
    if kind in OLDEST:
        pair = request.getfixturevalue("own_pair")(kind)
        url, clients = pair.url, [Redis(host="127.0.0.1", port=pair.primary.port)]
    else:
        servers = request.getfixturevalue(kind)
        nodes = {"pair": [servers.primary], "sentinel": servers.sentinel_pair, "cluster": servers.cluster_nodes}
        url, clients = getattr(servers, DEPLOYMENTS[deployment]), [servers.client(one) for one in nodes[deployment]]
    yield url, clients
    for client in clients:
        client.close()


@pytest.fixture
def backend_url(deployed: tuple[str, list[Redis]]) -> str:
    return f"{deployed[0]}?member_timeout_seconds=3"  # the streams of a killed process go to another member soon


@pytest.fixture
def make_backend(deployed: tuple[str, list[Redis]]) -> MakeBackend:
    return lambda: open_backend(deployed[0], {"redis": {"lanes": 4, "trim_interval_seconds": 0.5}})


@pytest.fixture
def make_small_backend(make_backend: MakeBackend, deployed: tuple[str, list[Redis]]) -> Iterator[MakeBackend]:
    for client in deployed[1]:
        client.config_set("maxmemory", client.info("memory")["used_memory"] + 5_000_000)
    yield make_backend
    for client in deployed[1]:
        client.config_set("maxmemory", 0)


@pytest.fixture
def kit_proxy(backend_url: str, deployed: tuple[str, list[Redis]]) -> Proxy:
    """Sentinels and a Cluster tell clients addresses that lead past the proxy, so their servers cut connections too."""

    class CuttingAtTheServers(Proxy):
        def cut(self) -> None:
            super().cut()
            for client in deployed[1]:
                client.client_kill_filter(_type="normal", skipme=True)

    return (CuttingAtTheServers if "+" in backend_url.partition(":")[0] else Proxy)(backend_url)


@pytest.fixture(params=KINDS)
def restorable_broker(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[RestorableRedis]:
    with run_restorable_redis(tmp_path, request.param) as broker:
        yield broker
