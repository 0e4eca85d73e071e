"""The page's section on capacity: the measured cost of an order, and the limits that are calculated from it."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator, Mapping

from benchmarks.figures import Figures, rounded
from benchmarks.job import contestants
from benchmarks.job.contestants import Contestant
from benchmarks.job.workload import (
    COMMITS,
    CONNECTIONS,
    CPU,
    ONE_KEY_THROUGHPUT,
    PRODUCER,
    RELAY,
    SERVER,
    WAL_BYTES,
    WORKER,
)
from benchmarks.markdown import median, paragraph, table
from benchmarks.results import Results
from reliamq_postgresql.settings import PostgresqlSettings

PARTITIONS = PostgresqlSettings.model_fields["shares"].default
MAX_CONNECTIONS = 100
RESERVED_CONNECTIONS = 3
"""PostgreSQL's defaults."""

COLUMNS = {"SQLAlchemy on psycopg": contestants.SESSION, "asyncpg": contestants.ASYNCPG}
ROWS = COLUMNS | {"asyncpg, `Batch()`": contestants.BATCH, "Django": contestants.DJANGO}
COSTS = {
    "PostgreSQL CPU, ms": CPU[SERVER],
    "Commits": COMMITS,
    "WAL, bytes": WAL_BYTES,
    "Relay CPU, ms": CPU[RELAY],
    "Worker CPU, ms": CPU[WORKER],
}


def _rate(cpu_milliseconds: float, cores: int = 1) -> str:
    return f"{rounded(cores * 1000 / cpu_milliseconds)} orders/s" if cpu_milliseconds else "–"


def _workers(medians: Mapping[str, float]) -> str:
    free = MAX_CONNECTIONS - RESERVED_CONNECTIONS - medians[CONNECTIONS[PRODUCER]] - medians[CONNECTIONS[RELAY]]
    per_worker = medians[CONNECTIONS[WORKER]]
    return f"{free // per_worker:.0f} workers with {per_worker:.0f} each"


LIMITS: tuple[tuple[str, Callable[[Mapping[str, float]], str], str], ...] = (
    ("The database, per core", lambda medians: _rate(medians[CPU[SERVER]]), "More cores, or another broker"),
    (
        f"A group with {PARTITIONS} partitions, and a worker and a core for each",
        lambda medians: _rate(medians[CPU[WORKER]], cores=PARTITIONS),
        "[More partitions](../operations/tuning.md#choose-the-number-of-partitions)",
    ),
    (
        f"`max_connections = {MAX_CONNECTIONS}`, with one producer and one relay",
        _workers,
        "More connections, or [smaller pools](../operations/databases.md#pool-size)",
    ),
    ("One relay, on one core", lambda medians: _rate(medians[CPU[RELAY]]), "More relays"),
    (
        "One key (measured)",
        lambda medians: f"{rounded(medians[ONE_KEY_THROUGHPUT])} orders/s",
        "More [keys](../concepts/ordering.md); workers do not help",
    ),
)


def section(results: Results) -> Iterator[str]:
    figures = results["job"].figures
    costs = [
        (title, *(median(figures.get(contestant.label(metric))) for metric in COSTS.values()))
        for title, contestant in ROWS.items()
    ]
    columns = [_medians(figures, contestant) for contestant in COLUMNS.values()]
    limits = [
        (title, *(calculate(medians) if medians else "–" for medians in columns), remedy)
        for title, calculate, remedy in LIMITS
    ]

    yield "## Capacity"
    yield paragraph("""
        This is the measured cost of one order under full load. The database's share includes the application's two
        inserts and PostgreSQL's work as the broker.""")
    yield table(("reliamq with", *COSTS), costs)
    yield paragraph("""
        **The following limits are calculated from those costs, except the last one.** The machine has too few cores to
        measure scaling out. The calculation assumes that the cost of an order stays the same. Lock contention, a slower
        disk, network delay and your own statements raise it, and a relay's cost falls as its batches grow.""")
    yield table(("Limit", *COLUMNS, "To raise it"), limits)


def _medians(figures: Figures, contestant: Contestant) -> dict[str, float]:
    """Return the median of each of a contestant's metrics."""
    return {
        label.partition(": ")[0]: statistics.median(values)
        for label, values in figures.items()
        if label.partition(": ")[2] == contestant.name
    }
