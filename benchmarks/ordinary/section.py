"""The section of the comparison page on the ordinary day."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.deploy.service import CLUSTERS
from benchmarks.figures import OURS, Figures
from benchmarks.markdown import bullets, count, mean, paragraph, percentiles, table
from benchmarks.ordinary import measurements as measured
from benchmarks.ordinary.service import WORKERS
from benchmarks.parts import BROKERS
from benchmarks.results import Results
from benchmarks.section import Section

HEAD = (
    "Broker",
    "Library",
    measured.PYTHON_CPU,
    "reliamq ÷ library",
    measured.SERVER_CPU,
    "p50 / p99, ms",
    measured.MEMORY,
    "Its connections: database / broker",
)


def _cells(figures: Figures, name: str) -> Iterator[str]:
    cpu = f"{measured.PYTHON_CPU}: {name}"
    yield mean(figures.get(cpu))
    yield "" if name == OURS else mean(figures.ratios(f"{measured.PYTHON_CPU}: {OURS}", cpu))
    yield mean(figures.get(f"{measured.SERVER_CPU}: {name}"))
    yield " / ".join(percentiles(figures, f"{measured.LATENCIES}: {name}"))
    yield count(figures.get(f"{measured.MEMORY}: {name}"))

    connections = (measured.DATABASE_CONNECTIONS, measured.BROKER_CONNECTIONS)
    yield " / ".join(count(figures.get(f"{metric}: {name}")) for metric in connections)


def _body(results: Results) -> Iterator[str]:
    size = measured.REAL
    rows = [
        (BROKERS[broker], name, *_cells(results[f"ordinary-{broker}"].figures, name))
        for broker in CLUSTERS
        for name in measured.LIBRARIES
    ]

    yield paragraph(f"""
        Under full load, batches hide fixed costs. Here a service has {size.topics} topics with one group each, one
        producer and {WORKERS} workers, and gets {size.rate:g} orders per second at random times. The libraries take
        turns with new processes, in {size.rounds} rounds of {size.seconds:g} s after {size.settling_seconds:g} s of
        warm-up. CPU times are geometric means, and latency runs from commit to commit.""")
    yield table(HEAD, rows)
    yield bullets(
        """**reliamq** has the production profile, so its time includes checkpoints and reconciliation. A worker is
        `reliamq run --relay --health-file`: a supervisor, a worker process and a relay. Memory is their proportional
        set size.""",
        """**The peers** have their default settings, but acknowledge late and deduplicate by hand. FastStream has no
        outbox. With faststream-outbox, each worker also runs a relay, and the driver is asyncpg, which its
        notifications need. The others use psycopg.""",
        """**The servers** are PostgreSQL and the broker. Kafka and RabbitMQ have three nodes, and Redis has a replica,
        for which only reliamq waits.""",
    )


ORDINARY_DAY = Section("## An ordinary day", "ordinary", _body, "docs/about/comparison.md")
