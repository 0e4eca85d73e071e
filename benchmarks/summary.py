"""The ratios that a maintainer compares between runs. They are printed at the end of a run."""

from __future__ import annotations

from benchmarks import idle
from benchmarks.figures import spread
from benchmarks.job import contestants
from benchmarks.job.workload import LATENCY, THROUGHPUT
from benchmarks.results import Results

JOB_RATIOS = (
    (THROUGHPUT, contestants.ASYNCPG, contestants.PGQUEUER),
    (THROUGHPUT, contestants.PSYCOPG, contestants.PGQUEUER),
    (THROUGHPUT, contestants.BATCHES, contestants.PGQUEUER),
    *(
        (THROUGHPUT, sessions, other)
        for sessions in (contestants.SESSIONS, contestants.ASYNCPG_SESSIONS)
        for other in (contestants.RELEASE, contestants.FASTSTREAM_OUTBOX, contestants.PROCRASTINATE)
    ),
    (LATENCY, contestants.SESSIONS, contestants.RELEASE),
    (LATENCY, contestants.ASYNCPG, contestants.RELEASE),
    (LATENCY, contestants.BATCHES, contestants.RELEASE),
)
BARE_RATIOS = (("consume", "redis"), ("consume", "kafka"), ("publish", "kafka"))


def render(results: Results) -> str:
    """Return a line for each ratio that was measured: its median, and its range over the rounds."""
    rows = {}
    for metric, first, second in JOB_RATIOS:
        ratios = results["job"].figures.ratios(f"{metric}: {first.name}", f"{metric}: {second.name}")
        rows[f"{metric}: {first.name} ÷ {second.name}"] = ratios
    for work, broker in BARE_RATIOS:
        rows[f"{work} on {broker}: reliamq ÷ bare client"] = results[broker].figures.beside(work, "bare")
    for label in (idle.CPU_PERCENT, idle.CONNECTIONS, idle.CONNECTIONS_AFTER_MESSAGES):
        rows[f"idle worker on redis: {label}"] = results["idle"].figures.get(label, [])

    return "\n".join(f"{spread(values):22} {label}" for label, values in rows.items() if values)
