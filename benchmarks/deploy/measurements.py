"""Measures a rolling deploy under traffic, and the round trips of a restart."""

from __future__ import annotations

import time
from collections.abc import Collection
from copy import copy
from dataclasses import dataclass

from tests.support.run import supervised_run
from tests.support.servers.cluster import Cluster
from tests.support.servers.kafka import KafkaCluster
from tests.support.servers.postgresql import PostgresqlServer
from tests.system.scale import checker
from tests.system.scale.database import database_server
from tests.system.scale.deployment import Deployment
from tests.system.scale.processes import Process
from tests.system.scale.traffic import Traffic

from benchmarks.deploy.service import CLUSTERS, direct, proxied
from benchmarks.figures import OURS, Figures
from benchmarks.scale.versions import VERSIONS, released_version

RESTART = "Restart until ready, s"
STEADY_LATENCIES = "Latency before the deploy, ms"
LATENCIES = "Latency in the deploy, ms"
LOGGED_PROBLEMS = "Warnings and errors"
ROUND_TRIPS = "Sequential round trips"
DATABASE_ROUND_TRIPS = "Sequential round trips to the database"
BROKER_ROUND_TRIPS = "Sequential round trips to the broker"
DATABASE_REQUESTS = "Requests to the database"
BROKER_REQUESTS = "Requests to the broker"
BROKER_CONNECTIONS = "Connections to the broker"

WORKERS = 2
CLIENTS = 16
ROUND_TRIP_SECONDS = 0.1
READY_POLL_SECONDS = 0.05
START_TIMEOUT_SECONDS = 300.0


@dataclass(frozen=True)
class Size:
    """The workload.

    Attributes:
        rate: The orders per second.
        settling_seconds: The time from the first order to the first deploy.
        overlap_seconds: The time for which a new worker is ready before an old one stops.
        deploys: How often each worker is replaced.
    """

    topics: int = 30
    rate: float = 20
    settling_seconds: float = 20
    overlap_seconds: float = 5
    deploys: int = 2


REAL = Size()
QUICK = Size(topics=3, settling_seconds=1, overlap_seconds=1, deploys=1)


def _start_until_ready(deployment: Deployment) -> Process:
    worker = deployment.start_probed_worker("--relay")
    deployment.wait(worker.is_ready, f"{worker.name} to be ready", START_TIMEOUT_SECONDS, READY_POLL_SECONDS)
    return worker


def measure_deploys(cluster: Cluster, server: PostgresqlServer, size: Size, name: str) -> Figures:
    """Replace the workers one by one under traffic, with the version of that name."""
    figures = Figures()
    traffic = Traffic(range(size.topics), series=1)

    with direct(cluster, server, size.topics, VERSIONS[name]) as deployment:
        workers = [_start_until_ready(deployment) for _ in range(WORKERS)]
        producer = deployment.start_producer()
        deployment.wait_until_ready(producer)
        traffic.add(producer)

        with traffic.steady(CLIENTS, size.rate):
            deployment.run_for(size.settling_seconds / 2)
            deployment.wait_for_effects(traffic.accepted())
            warm_up = set(traffic.accepted())
            deployment.run_for(size.settling_seconds / 2)
            before = set(traffic.accepted())
            earlier_problems = deployment.logged_problems()

            for _ in range(WORKERS * size.deploys):
                started = time.monotonic()
                workers.append(_start_until_ready(deployment))
                figures.add(f"{RESTART}: {name}", time.monotonic() - started)
                deployment.run_for(size.overlap_seconds)
                deployment.stop(workers.pop(0))
            deployment.run_for(size.overlap_seconds)

        accepted = traffic.accepted()
        deployment.wait_for_effects(accepted)
        problems = deployment.logged_problems() - earlier_problems
        deployment.stop(producer, *workers)

        for metric, numbers in {STEADY_LATENCIES: before - warm_up, LATENCIES: accepted.keys() - before}.items():
            figures.samples[f"{metric}: {name}"] = [deployment.database.latencies(numbers)]
        figures.add(f"{LOGGED_PROBLEMS}: {name}", problems.total())

        if name == OURS:
            wrong = checker.wrong_effects(accepted, deployment.database.effects())
            figures.violations += [f"{len(numbers)} orders were {kind}" for kind, numbers in wrong.items()]
            figures.violations += [*traffic.failures(), *(f"the deploy logged {problem}" for problem in problems)]
    return figures


def count_round_trips(cluster: Cluster, server: PostgresqlServer, size: Size, name: str) -> Figures:
    """Restart the only worker without traffic, and count its requests until it is ready."""
    with proxied(cluster, server, size.topics, VERSIONS[name]) as (deployment, proxies):
        first = _start_until_ready(deployment)
        deployment.run_for(size.overlap_seconds)
        deployment.stop(first)

        for proxy in proxies.all:
            proxy.delay(ROUND_TRIP_SECONDS / 2)
        clocks = (proxies.total, proxies.database, proxies.broker)
        before = [copy(clock) for clock in clocks]
        _start_until_ready(deployment)
        total, database, broker = (clock - earlier for clock, earlier in zip(clocks, before, strict=True))

    counts = {
        ROUND_TRIPS: total.sequential,
        DATABASE_ROUND_TRIPS: database.sequential,
        BROKER_ROUND_TRIPS: broker.sequential,
        DATABASE_REQUESTS: database.requests,
        BROKER_REQUESTS: broker.requests,
        BROKER_CONNECTIONS: broker.connections,
    }
    return Figures({f"{metric}: {name}": [count] for metric, count in counts.items()})


MEASUREMENTS = {"deploys": measure_deploys, "round-trips": count_round_trips}


def measure_selected(broker: str, size: Size, names: Collection[str], measurements: Collection[str]) -> Figures:
    """Run some of the `MEASUREMENTS` with some of the `VERSIONS`, on new servers."""
    figures = Figures(versions=released_version())
    with supervised_run(), database_server() as server:
        cluster = CLUSTERS[broker].shared()  # it ends with the supervised run
        cluster.wait_until_healthy()
        if isinstance(cluster, KafkaCluster):  # its JIT compiler would compete only with the first version
            measure_deploys(cluster, server, size, OURS)

        for measurement in measurements:
            for name in names:
                measured = MEASUREMENTS[measurement](cluster, server, size, name)
                figures |= measured
                figures.samples |= measured.samples
                figures.violations += measured.violations
    return figures


def measure(broker: str, quick: bool) -> Figures:
    """Measure both versions."""
    return measure_selected(broker, QUICK if quick else REAL, list(VERSIONS), list(MEASUREMENTS))
