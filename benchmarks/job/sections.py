"""The sections of the performance page on the main job, with PostgreSQL as the broker."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks import production
from benchmarks.figures import UNRESOLVED, Figures, estimate, spread
from benchmarks.job import contestants
from benchmarks.job.comparison import POSTGRESQL_LOAD
from benchmarks.job.contestants import Contestant
from benchmarks.job.workload import (
    CALLERS,
    COMMITS,
    CONCURRENCY,
    CPU,
    FIXED_RATE,
    LATENCIES,
    MAX_PENDING,
    ONE_KEY_THROUGHPUT,
    RELAY,
    SERVER,
    THROUGHPUT,
    TOTAL_CPU,
    WAL_BYTES,
    WORKER,
)
from benchmarks.markdown import bullets, mean, median, paragraph, percentiles, table
from benchmarks.results import Results
from benchmarks.section import Section

PICTURE = "pictures/performance.svg"
RATIO_LEGEND = f"Parentheses show a ratio's 95% confidence interval, and {UNRESOLVED} marks an unresolved difference."


def throughput_ratio(figures: Figures, first: Contestant, second: Contestant) -> str:
    return estimate(figures.ratios(first.label(THROUGHPUT), second.label(THROUGHPUT)))


def rounds_of(figures: Figures) -> int:
    return max((len(values) for label, values in figures.items() if label.startswith(THROUGHPUT)), default=0)


def _main_job(results: Results) -> Iterator[str]:
    figures = results["job"].figures
    rows = [
        (
            group.title,
            contestant.title,
            mean(figures.get(contestant.label(THROUGHPUT))),
            "" if group.peer in (None, contestant) else throughput_ratio(figures, contestant, group.peer),
            *percentiles(figures, contestant.label(LATENCIES)),
        )
        for group in contestants.GROUPS
        for contestant in group.contestants
    ]

    yield paragraph("""
        The application commits an order and its message in one transaction. A handler then commits one row, the order's
        *effect*. The producer, the worker and reliamq's relay are separate processes with default settings, unless a
        row says otherwise. PostgreSQL is both database and broker, and flushes every commit.""")
    yield f"![Throughput and latency of the main job with each library](../{PICTURE})"
    yield table(("Database library", "Messaging library", "Orders/s", "÷ pgqueuer", "p50, ms", "p99, ms"), rows)
    yield bullets(
        f"""**Ratios** divide a rate by pgqueuer's with the same database library. {RATIO_LEGEND}""",
        f"""**Rates** are geometric means of {rounds_of(figures)} rounds, in which the libraries take turns with new
        processes and a new database. After a warm-up, {CALLERS} callers place orders for
        {POSTGRESQL_LOAD.full_seconds:g} s, and wait while {MAX_PENDING} have no effect yet. Every order must get
        exactly one effect.""",
        f"""**Latency** runs from commit to commit, while {FIXED_RATE} orders per second arrive at random times, for
        {POSTGRESQL_LOAD.fixed_rate_seconds:g} s in each round.""",
        f"""**pgqueuer** has no relay and no order per key. It fetches 100 jobs at a time through asyncpg. Its handlers
        share {CONCURRENCY} connections, and deduplicate by inserting the order's id.""",
        """With [`Batch()`](../guides/batches.md), up to 100 effects share a commit.""",
    )
    yield from _costs(results)


def _costs(results: Results) -> Iterator[str]:
    figures = results["job"].figures
    libraries = {
        "SQLAlchemy on psycopg": contestants.SESSION,
        "asyncpg": contestants.ASYNCPG,
        "asyncpg, `Batch()`": contestants.BATCH,
        "Django": contestants.DJANGO,
    }
    metrics = {
        "PostgreSQL CPU, ms": CPU[SERVER],
        "Commits": COMMITS,
        "WAL, bytes": WAL_BYTES,
        "Relay CPU, ms": CPU[RELAY],
        "Worker CPU, ms": CPU[WORKER],
        "Orders per second with one key": ONE_KEY_THROUGHPUT,
    }
    rows = [
        (title, *(median(figures.get(contestant.label(metric))) for metric in metrics.values()))
        for title, contestant in libraries.items()
    ]

    yield "### The cost of an order"
    yield paragraph("""
        These are medians under full load. The database's share includes the application's two
        inserts and PostgreSQL's work as the broker. More workers do not raise the rate of one
        [key](../concepts/ordering.md).""")
    yield table(("reliamq with", *metrics), rows)


def _production(results: Results) -> Iterator[str]:
    figures = results["production"].figures
    cpu = figures.ratios(production.PRODUCTION.label(TOTAL_CPU), production.DEFAULT.label(TOTAL_CPU))
    metrics = {
        "Age of the newest verified row, s": production.VERIFIED_ROW_AGE,
        "Age of the oldest sent row, s": production.OLDEST_ROW_AGE,
        "Bytes per sent row, with indexes and bodies of 210 bytes": production.SENT_ROW_BYTES,
        "Bytes per inbox row of one group, also without the profile": production.INBOX_ROW_BYTES,
    }
    rows = [(title, spread(figures.get(production.PRODUCTION.label(metric), []))) for title, metric in metrics.items()]

    yield paragraph(f"""
        The [production profile](../operations/production-profile.md) keeps each sent row, reconciles it, and later
        deletes it. The main job ran for three minutes under full load, with and without the profile at the same time.
        Rows were kept for {production.KEEP_SECONDS} s, and intervals of {production.LOAD.full_seconds} s served as
        rounds. Tables that exceed the server's memory may cost more.""")
    yield table(
        ("Measure", "With the profile"),
        [("CPU per order in all processes and PostgreSQL, ÷ the default profile", spread(cpu)), *rows],
    )


MAIN_JOB = Section("## The main job", "job", _main_job, has_rounds=True)
PRODUCTION = Section("## The production profile", "production", _production, has_rounds=True)
