"""Measures the ordinary day on one broker. The libraries take turns, so that the servers' CPU time has one cause."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from importlib import metadata
from urllib.parse import urlsplit

import psutil
from tests.support.run import supervised_run
from tests.support.servers.cluster import Cluster
from tests.support.servers.kafka import KafkaCluster
from tests.support.servers.postgresql import PostgresqlServer
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.system.scale import checker
from tests.system.scale.database import database_server
from tests.system.scale.processes import cpu_seconds_of

from benchmarks.deploy.service import CLUSTERS, deployed_on, emptied
from benchmarks.figures import OURS, Figures
from benchmarks.ordinary.service import PEERS, Service
from benchmarks.ordinary.workload import route_of
from benchmarks.scale.versions import VERSIONS, released_version

PYTHON_CPU = "Python's CPU per order, ms"
SERVER_CPU = "The servers' CPU per order, ms"
MEMORY = "Memory of a worker, MiB"
LATENCIES = "Latency, ms"
MEDIAN_LATENCY = "p50, ms"
DATABASE_CONNECTIONS = "Database connections of a worker"
BROKER_CONNECTIONS = "Broker connections of a worker"

LIBRARIES = {**VERSIONS, **dict.fromkeys(PEERS, "today")}
"""The version of reliamq on the path of each library's processes."""


@dataclass(frozen=True)
class Size:
    """The workload.

    Attributes:
        rate: The orders per second.
        settling_seconds: The time from the first order to the measurement. Reconciliation starts within it.
        seconds: The length of the measurement.
        rounds: The number of turns of each library.
    """

    topics: int = 30
    rate: float = 20
    settling_seconds: float = 20
    seconds: float = 30
    rounds: int = 3


REAL = Size()
QUICK = Size(topics=3, settling_seconds=1, seconds=2, rounds=1)


@contextmanager
def running(cluster: Cluster, server: PostgresqlServer, size: Size, name: str, version: str) -> Iterator[Service]:
    """Yield a library's service, whose producer has begun to place orders."""
    with emptied(cluster) as empty, deployed_on(empty, server, size.topics, version, "ordinary") as deployment:
        deployment.set(ORDINARY_CLIENT_URL=empty.amqp_url() if isinstance(empty, RabbitmqCluster) else empty.url)
        service = Service(deployment, name)
        service.start_producer(size.rate)
        yield service


def _ports_of(cluster: Cluster) -> list[int]:
    return [int(address.rpartition(":")[2]) for address in urlsplit(cluster.url).netloc.split(",")]


def _server_cpu_seconds(cluster: Cluster, server: PostgresqlServer) -> float:
    return sum(cpu_seconds_of(psutil.Process(pid)) for pid in (server.pid, *(node.pid for node in cluster.servers)))


def _take_turn(
    cluster: Cluster, server: PostgresqlServer, size: Size, name: str, version: str, figures: Figures
) -> None:
    with running(cluster, server, size, name, version) as service:
        deployment = service.deployment
        deployment.run_for(size.settling_seconds)

        earlier = service.order_numbers()
        python_seconds = -service.cpu_seconds()
        server_seconds = -_server_cpu_seconds(cluster, server)
        time.sleep(size.seconds)  # without any polling, which would disturb the processes
        python_seconds += service.cpu_seconds()
        server_seconds += _server_cpu_seconds(cluster, server)
        measured = service.order_numbers() - earlier
        figures.add(f"{MEMORY}: {name}", service.mebibytes_per_worker())
        figures.add(f"{DATABASE_CONNECTIONS}: {name}", service.connections_per_worker([server.port]))
        figures.add(f"{BROKER_CONNECTIONS}: {name}", service.connections_per_worker(_ports_of(cluster)))

        deployment.stop(service.producer)
        keys = {number: route_of(number, size.topics)[1] for number in service.order_numbers()}
        deployment.wait_for_effects(keys)
        latencies = sorted(deployment.database.latencies(measured))

        figures.add(f"{PYTHON_CPU}: {name}", 1000 * python_seconds / len(measured))
        figures.add(f"{SERVER_CPU}: {name}", 1000 * server_seconds / len(measured))
        figures.add(f"{MEDIAN_LATENCY}: {name}", latencies[len(latencies) // 2])
        figures.samples.setdefault(f"{LATENCIES}: {name}", []).append(latencies)
        if name == OURS:
            wrong = checker.wrong_effects(keys, deployment.database.effects())
            figures.violations += [f"{len(numbers)} orders were {kind}" for kind, numbers in wrong.items()]
            figures.violations += [f"the service logged {problem}" for problem in deployment.logged_problems()]


def measure_selected(broker: str, size: Size, libraries: Mapping[str, str]) -> Figures:
    """Measure these libraries on new servers. `libraries` has the form of `LIBRARIES`."""
    peers = {peer: metadata.version(peer) for peer in PEERS if peer in libraries}
    figures = Figures(versions=released_version() | peers)
    with supervised_run(), database_server() as server:
        cluster = CLUSTERS[broker].shared()  # it ends with the supervised run
        cluster.wait_until_healthy()
        if isinstance(cluster, KafkaCluster):  # its JIT compiler would compete only with the first library
            _take_turn(cluster, server, size, OURS, VERSIONS[OURS], Figures())

        turns = list(libraries.items())
        for _ in range(size.rounds):
            for name, version in turns:
                _take_turn(cluster, server, size, name, version, figures)
            turns.reverse()  # so that a drift of the machine's speed favors no library
    return figures


def measure(broker: str, quick: bool) -> Figures:
    """Measure all libraries."""
    return measure_selected(broker, QUICK if quick else REAL, LIBRARIES)
