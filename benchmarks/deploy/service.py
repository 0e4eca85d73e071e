"""The measured service on one broker, with either version of reliamq."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from urllib.parse import urlencode

from tests.support.servers.cluster import Cluster, free_ports
from tests.support.servers.kafka import KafkaCluster
from tests.support.servers.postgresql import PORTS, PostgresqlServer
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.servers.redis import RedisPair
from tests.support.servers.round_trips import CountingProxy, RoundTrips
from tests.system.scale.deployment import Deployment, deployed

CLUSTERS: dict[str, type[Cluster]] = {"redis": RedisPair, "kafka": KafkaCluster, "rabbitmq": RabbitmqCluster}


@dataclass(frozen=True)
class Proxies:
    """The proxies between a deployment and its servers, and their counts."""

    all: list[CountingProxy]
    total: RoundTrips
    database: RoundTrips
    broker: RoundTrips


@contextmanager
def emptied(cluster: Cluster) -> Iterator[Cluster]:
    """Yield the cluster without data, and remove the block's data, which would burden the next measurement."""
    if isinstance(cluster, RabbitmqCluster):
        with cluster.isolated() as isolated:
            yield isolated
    else:
        cluster.clear()
        yield cluster
        cluster.clear()


@contextmanager
def direct(cluster: Cluster, server: PostgresqlServer, topics: int, version: str) -> Iterator[Deployment]:
    """Yield a deployment without processes. Each topic has its own group."""
    with emptied(cluster) as empty, deployed_on(empty, server, topics, version, "deploy") as deployment:
        yield deployment


@contextmanager
def proxied(
    cluster: Cluster, server: PostgresqlServer, topics: int, version: str
) -> Iterator[tuple[Deployment, Proxies]]:
    """Like `direct`, but with a proxy in front of each server."""
    database_port, management_port = free_ports(2, PORTS)
    with ExitStack() as stack:
        cluster = stack.enter_context(emptied(cluster))
        options = cluster.options
        if isinstance(cluster, KafkaCluster):
            routes = {ports.proxied: ports.behind for ports in cluster.ports}
        elif isinstance(cluster, RabbitmqCluster):
            routes = {ports.proxied: ports.plain for ports in cluster.ports}
            routes[management_port] = cluster.ports[0].management
            options |= {"management_url": f"http://127.0.0.1:{management_port}"}
        else:
            routes = {cluster.ports[cluster.primary].proxied: cluster.ports[cluster.primary].plain}

        proxies = Proxies([], RoundTrips(), RoundTrips(), RoundTrips())
        proxies.all.append(CountingProxy(database_port, server.port, proxies.total, proxies.database))
        proxies.all.extend(CountingProxy(*route, proxies.total, proxies.broker) for route in routes.items())
        for proxy in proxies.all:
            stack.enter_context(proxy)

        broker = _url_with(cluster.proxied_url, options)
        deployment = stack.enter_context(deployed_on(cluster, server, topics, version, "deploy", broker))
        deployment.set(RELIAMQ_DATABASE=deployment.database.url.replace(f":{server.port}/", f":{database_port}/"))
        yield deployment, proxies


@contextmanager
def deployed_on(
    cluster: Cluster, server: PostgresqlServer, topics: int, version: str, part: str, broker: str | None = None
) -> Iterator[Deployment]:
    """Yield a deployment for a part of the benchmarks. `broker` replaces the cluster's URL."""
    broker = broker or _url_with(cluster.url, cluster.options)
    name = f"{part}-{cluster.name}-{version}"
    with deployed(name, server, topics, broker, cluster.durability, version=version) as deployment:
        deployment.set(SCALE_GROUP="{topic}")
        yield deployment


def _url_with(url: str, options: dict[str, object]) -> str:
    return f"{url}?{urlencode(options)}".rstrip("?")
