"""The page's section on restarts and rolling deploys."""

from __future__ import annotations

import statistics
from collections.abc import Iterator

from benchmarks.deploy import measurements as measured
from benchmarks.deploy.service import CLUSTERS
from benchmarks.figures import Figures
from benchmarks.markdown import count, median, paragraph, percentiles, ratio, table
from benchmarks.parts import BROKERS
from benchmarks.results import Results
from benchmarks.scale.versions import RELEASED, VERSIONS
from benchmarks.section import Section

RATIO = f"÷ {RELEASED}"


def _ratio_of_medians(figures: Figures, metric: str, name: str) -> str:
    measurements = (figures.get(f"{metric}: {each}") for each in (name, RELEASED))
    return ratio(*(statistics.median(values) if values else None for values in measurements))


def _deploy_cells(figures: Figures, name: str) -> Iterator[str]:
    yield median(figures.get(f"{measured.RESTART}: {name}"))
    yield _ratio_of_medians(figures, measured.RESTART, name)
    yield " / ".join(percentiles(figures, f"{measured.STEADY_LATENCIES}: {name}"))
    yield " / ".join(percentiles(figures, f"{measured.LATENCIES}: {name}", (50, 99, 100)))
    yield ratio(*(figures.percentile(f"{measured.LATENCIES}: {each}", 99) for each in (name, RELEASED)))
    yield count(figures.get(f"{measured.LOGGED_PROBLEMS}: {name}"))


def _round_trip_cells(figures: Figures, name: str) -> Iterator[str]:
    yield count(figures.get(f"{measured.ROUND_TRIPS}: {name}"))
    yield _ratio_of_medians(figures, measured.ROUND_TRIPS, name)
    for metric in (measured.DATABASE_REQUESTS, measured.BROKER_REQUESTS, measured.BROKER_CONNECTIONS):
        yield count(figures.get(f"{metric}: {name}"))


def _deploys(results: Results) -> Iterator[str]:
    size = measured.REAL
    runs = [(BROKERS[broker], name, results[f"deploy-{broker}"].figures) for broker in CLUSTERS for name in VERSIONS]
    latencies = ("Latency before, p50 / p99, ms", "In the deploy, p50 / p99 / longest, ms", f"p99 {RATIO}")
    requests = (measured.DATABASE_REQUESTS, measured.BROKER_REQUESTS, measured.BROKER_CONNECTIONS)

    yield paragraph(f"""
        A service has {size.topics} topics with one group each, the production profile, and {measured.WORKERS} workers
        that run as `reliamq run --relay --health`. It gets {size.rate:g} orders per second. The deploy starts a worker,
        waits until `/readyz` succeeds and {size.overlap_seconds:g} s more, and stops an old one with SIGTERM. Each
        worker is replaced {size.deploys} times, and the restart is the median. Kafka and RabbitMQ have three nodes, and
        Redis has a replica. One unmeasured deploy warms Kafka up for both versions. Latency runs from commit to
        commit.""")
    yield table(
        ("Broker", "Version", measured.RESTART, RATIO, *latencies, measured.LOGGED_PROBLEMS),
        [(broker, name, *_deploy_cells(figures, name)) for broker, name, figures in runs],
    )
    yield paragraph(f"""
        For the next table, the only worker restarts without traffic, and proxies add
        {measured.ROUND_TRIP_SECONDS * 1000:.0f} ms to each round trip. The sequential round trips are the longest chain
        of requests, to the database or the broker, in which each was sent after the response to the previous one. They
        decide how long a start takes on a slow network. The supervisor, the worker and the relay all count,
        including their background requests.""")
    yield table(
        ("Broker", "Version", measured.ROUND_TRIPS, RATIO, *requests),
        [(broker, name, *_round_trip_cells(figures, name)) for broker, name, figures in runs],
    )


DEPLOYS = Section("## Restarts and rolling deploys", "deploy", _deploys)
