"""The ratios that a maintainer compares between runs. They are printed at the end of a run."""

from __future__ import annotations

from benchmarks.figures import spread
from benchmarks.job import contestants
from benchmarks.job.workload import IDLE_LATENCY, THROUGHPUT, TOTAL_CPU
from benchmarks.parts import BROKERS
from benchmarks.results import Results

RATIOS = (
    ("job", THROUGHPUT, contestants.SESSION, contestants.PGQUEUER_SESSION),
    ("job", THROUGHPUT, contestants.ASYNCPG_SESSION, contestants.PGQUEUER_ASYNCPG_SESSION),
    ("job", THROUGHPUT, contestants.ASYNCPG_SESSION, contestants.FASTSTREAM_OUTBOX),
    ("job", THROUGHPUT, contestants.ASYNCPG, contestants.PGQUEUER),
    ("job", THROUGHPUT, contestants.BATCH, contestants.PGQUEUER),
    ("job", THROUGHPUT, contestants.ASYNCPG_ONE_PROCESS, contestants.PGQUEUER_ONE_PROCESS),
    ("job", THROUGHPUT, contestants.DJANGO, contestants.RELEASED_DJANGO),
    ("job", THROUGHPUT, contestants.PRODUCTION, contestants.SESSION),
    ("production", TOTAL_CPU, contestants.PRODUCTION, contestants.SESSION),
    ("job", IDLE_LATENCY, contestants.SESSION, contestants.PGQUEUER_SESSION),
    ("job", IDLE_LATENCY, contestants.ASYNCPG, contestants.PGQUEUER),
    ("job", IDLE_LATENCY, contestants.ASYNCPG_ONE_PROCESS, contestants.PGQUEUER_ONE_PROCESS),
    *((part, IDLE_LATENCY, contestants.SESSION, contestants.RELEASED_SESSION) for part in ("job", *BROKERS)),
)


def render(results: Results) -> str:
    """Return a line for each ratio that was measured: its median, and its range over the rounds."""
    lines = []
    for part, metric, first, second in RATIOS:
        if ratios := results[part].figures.ratios(first.label(metric), second.label(metric)):
            lines.append(f"{spread(ratios):22} {part:11} {metric}: {first.name} ÷ {second.name}")
    return "\n".join(lines)
