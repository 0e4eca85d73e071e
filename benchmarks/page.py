"""Writes docs/about/performance.md and its chart from the results.

The prose describes methods only. Every outcome is in a table, so the page is true whatever was measured.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from benchmarks import plot, production
from benchmarks.figures import MIN_ROUNDS, Figures, spread
from benchmarks.job import contestants
from benchmarks.job.contestants import Contestant
from benchmarks.job.workload import (
    CALLERS,
    COMMITS,
    CONCURRENCY,
    CPU,
    FIXED_RATE,
    IDLE_LATENCY,
    LATENCIES,
    MAX_PENDING,
    ONE_KEY_THROUGHPUT,
    RELAY,
    SERVER,
    THROUGHPUT,
    TOTAL_CPU,
    WAL_BYTES,
    WORKER,
    Load,
)
from benchmarks.markdown import bullets, median, paragraph, percentiles, table, version_list
from benchmarks.parts import BROKERS, MAIN_PARTS
from benchmarks.results import Results
from benchmarks.scale.sections import SECTIONS

PAGE = "about/performance.md"
PICTURE = "pictures/performance.svg"
SWITCHES = {"uvloop": "uvloop", "metrics": "`--metrics`", "traces": "Traces, 1% sampled"}
LATENCY_COLUMNS = ("p50, ms", "p99, ms", "Idle latency, ms")


def write(results: Results, folder: Path) -> Path:
    """Write the page and its chart into a documentation folder, and return the page's path.

    Raises:
        NotPublishable: The results do not meet the conditions for publication. Nothing was written.
    """
    results.only(MAIN_PARTS).check_publishable()
    _check_idle(results)
    return write_draft(results, folder)


def write_draft(results: Results, folder: Path) -> Path:
    """Like `write`, but for any results."""
    main = results.only(MAIN_PARTS) or results
    sections = (_introduction, _main_job, _one_process, _brokers, _costs, _production, _switches, _method, _this_run)
    blocks = [block for section in sections for block in section(main)]
    blocks += [block for section in SECTIONS for block in section(results)]

    for name, text in ((PICTURE, plot.svg(results["job"].figures)), (PAGE, join(blocks))):
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text, "utf-8")
    return folder / PAGE


def update_scale(results: Results, folder: Path) -> list[str]:
    """Rewrite each section on scale whose parts all have figures, and return their headings.

    Raises:
        NotPublishable: A result is from a busy machine. Nothing was written.
    """
    _check_idle(results)
    finished = {part for part, result in results.items() if not result.failure}
    updated = {section.heading: join(section(results)) for section in SECTIONS if finished.issuperset(section.parts)}

    existing = re.split(r"\n(?=## )", (folder / PAGE).read_text("utf-8"))
    texts = {text.partition("\n")[0]: text for text in existing} | updated
    on_scale = [texts.pop(section.heading) for section in SECTIONS if section.heading in texts]
    (folder / PAGE).write_text("\n".join([*texts.values(), *on_scale]), "utf-8")
    return list(updated)


def join(blocks: Iterable[str]) -> str:
    return "\n\n".join(filter(None, blocks)) + "\n"


def _check_idle(results: Results) -> None:
    for result in results.values():
        result.run.check_idle()


def _throughput(figures: Figures, contestant: Contestant) -> str:
    return spread(figures.get(contestant.label(THROUGHPUT), []))


def _ratio(figures: Figures, contestant: Contestant, peer: Contestant | None) -> str:
    ratios = figures.ratios(contestant.label(THROUGHPUT), peer.label(THROUGHPUT)) if peer else []
    return median(ratios) if contestant == peer else spread(ratios)


def _idle_latency(figures: Figures, contestant: Contestant) -> str:
    return median(figures.get(contestant.label(IDLE_LATENCY)))


def _latencies(figures: Figures, contestant: Contestant) -> list[str]:
    return [*percentiles(figures, contestant.label(LATENCIES)), _idle_latency(figures, contestant)]


def _introduction(results: Results) -> Iterator[str]:
    yield "# Performance"
    yield paragraph("""
        This page compares reliamq with other libraries, in the [deployment](../operations/deployment.md) that the
        manual recommends. To make your own application faster, see [Tuning](../operations/tuning.md).""")
    yield paragraph(f"""
        Unless a section says otherwise, figures are from one run of `make bench` on {results.run.date}, with at least
        {MIN_ROUNDS} rounds. Clients and servers shared one otherwise idle machine: {results.run.machine}. Rates depend
        heavily on the machine, so rely on the ratios. A figure is the median of its rounds, and parentheses show the
        minimum and the maximum. p50 and p99 cover the orders of all rounds.""")


def _main_job(results: Results) -> Iterator[str]:
    figures = results["job"].figures
    rows = [
        (
            group.title,
            contestant.title,
            _throughput(figures, contestant),
            _ratio(figures, contestant, group.peer),
            *_latencies(figures, contestant),
        )
        for group in contestants.GROUPS
        for contestant in group.contestants
    ]

    yield "## The main job"
    yield paragraph(f"""
        The application commits an order and its message in one transaction. The message travels to a handler, which
        inserts one row, the order's *effect*, in a second transaction. The producer, the worker and reliamq's relay are
        **separate processes**. PostgreSQL is both the database and the broker. Latency runs from the order's commit to
        the effect's commit, and p50 and p99 are measured at **{FIXED_RATE} orders per second**.""")
    yield f"![Throughput and latency of the main job with each library](../{PICTURE})"
    yield table(("Database library", "Messaging library", "Orders per second", "÷ pgqueuer", *LATENCY_COLUMNS), rows)
    yield bullets(
        """**Compare rows with the same database library**, as the ratios do. The producer and the handler both use it:
        SQLAlchemy's `AsyncSession`, [asyncpg connections](../guides/connections.md#native-connections), or
        [Django](../guides/django.md) with its default `CONN_MAX_AGE = 0`.""",
        """reliamq has its default settings, unless a row names a change. With [`Batch()`](../guides/batches.md), up to
        100 calls of the same handler share a commit. The peers commit each effect separately.""",
        """reliamq provides exactly-once effects, ordered per key. According to their documentation, pgqueuer and
        faststream-outbox deliver at least once, without an order per key. Their handlers insert a processed id together
        with the effect, so that all do the same job. [Fault injection](fault-injection.md) tests reliamq's
        guarantees.""",
    )


def _one_process(results: Results) -> Iterator[str]:
    figures = results["job"].figures
    peer = contestants.PGQUEUER_ONE_PROCESS
    rows = [
        (row.title, _throughput(figures, row), _ratio(figures, row, peer), _idle_latency(figures, row))
        for row in (contestants.ASYNCPG_ONE_PROCESS, peer)
    ]

    yield "### In one process"
    yield "Here the producer, the relay and the worker share one process, and use asyncpg connections."
    yield table(("Messaging library", "Orders per second", "÷ pgqueuer", "Idle latency, ms"), rows)


def _brokers(results: Results) -> Iterator[str]:
    rows = []
    for part, title in {"job": "PostgreSQL", **BROKERS}.items():
        figures = results[part].figures
        rows.append((title, _throughput(figures, contestants.SESSION), *_latencies(figures, contestants.SESSION)))

    yield "## The main job on each broker"
    yield paragraph("""
        Each row has separate processes, default settings, SQLAlchemy on psycopg, and PostgreSQL as the database. The
        brokers were measured one after another, and each cluster shared the machine's cores with the application, so
        small differences between rows are not significant.""")
    yield table(("Broker", "Orders per second", *LATENCY_COLUMNS), rows)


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

    yield "## The cost of an order"
    yield paragraph("""
        This is the measured cost of one order under full load. The database's share includes the application's two
        inserts and PostgreSQL's work as the broker. More workers do not raise the rate of one
        [key](../concepts/ordering.md).""")
    yield table(("reliamq with", *metrics), rows)


def _production(results: Results) -> Iterator[str]:
    figures = results["production"].figures
    cpu = figures.ratios(production.PRODUCTION.label(TOTAL_CPU), production.DEFAULT.label(TOTAL_CPU))
    metrics = {
        "Age of the newest verified row, s": production.VERIFIED_ROW_AGE,
        "Age of the oldest sent row, s": production.OLDEST_ROW_AGE,
        "MB per million sent rows, with indexes and bodies of 210 bytes": production.SENT_ROW_BYTES,
        "MB per million inbox rows of one group, also without the profile": production.INBOX_ROW_BYTES,
    }
    rows = [(title, spread(figures.get(production.PRODUCTION.label(metric), []))) for title, metric in metrics.items()]

    yield "## The production profile"
    yield paragraph(f"""
        The [production profile](../operations/production-profile.md) keeps each sent row, reconciles it, and later
        deletes it. Its row in the main table includes only the keeping, because a turn is too short for the rest. For
        the whole cost, the job ran for three minutes under full load, with and without the profile at the same time.
        Rows were kept for {production.KEEP_SECONDS} s, and intervals of {production.LOAD.full_seconds} s served as
        rounds. The sizes are extrapolated from small tables, and tables that exceed the server's memory may cost
        more.""")
    yield table(
        ("Measure", "With the profile"),
        [("CPU per order in all processes and PostgreSQL, ÷ the default profile", spread(cpu)), *rows],
    )


def _switches(results: Results) -> Iterator[str]:
    figures = results["switches"].figures
    works = ("publish on Redis", "consume on Redis")
    rows = [
        (title, *(spread(figures.ratios(f"{work}: {switch}", f"{work}: nothing")) for work in works))
        for switch, title in SWITCHES.items()
    ]

    yield "## uvloop, metrics and traces"
    yield paragraph("""
        Each row is the throughput on Redis with one feature, divided by the throughput without it. There is no outbox
        and no transaction, and the handler is empty, so each feature weighs far more here than in the main job.""")
    yield table(("Feature", "Publish", "Consume"), rows)


def _method(results: Results) -> Iterator[str]:
    load = Load()
    yield "## How the main job is measured"
    yield bullets(
        """**Rounds.** The contestants take turns, and ratios are computed within each round. Each turn has new
        processes, a new database and a warm-up. Times are PostgreSQL's commit timestamps. A contestant has figures only
        if every order had exactly one effect. All use asyncio's event loop, unless a row names uvloop.""",
        f"""**Throughput.** {CALLERS} concurrent callers place orders for {load.full_seconds:g} s, and wait while
        {MAX_PENDING} orders have no effect yet. The time runs from the first order to the last effect. Django's callers
        are threads that keep their connections.""",
        f"""**Latency.** For p50 and p99, {load.fixed_rate_seconds * FIXED_RATE:.0f} orders per round start at random
        times, without waiting for earlier ones. The idle latency is the median of {load.idle_orders} orders that are at
        least 100 ms apart.""",
        """**reliamq** runs `reliamq relay` and one worker process of `reliamq run`. On PostgreSQL, a commit
        [wakes the relay](../guides/publishing.md#relay-latency) in its separate process by default.""",
        f"""**The peers** are tuned, and have no relay. pgqueuer has durable tables, fetches 100 jobs at a time, and has
        {CONCURRENCY} connections for handlers. With SQLAlchemy, it inserts the job on the session's driver connection,
        and still fetches through asyncpg. faststream-outbox has {CONCURRENCY} workers, polls every 10 to 100 ms, and
        fetches and deletes 100 rows at a time.""",
        """**Servers.** PostgreSQL flushes every commit to disk. Kafka, RabbitMQ and NATS have three nodes, and Redis
        has a primary and a replica. On RabbitMQ, all clients connect to the node that leads the queues.""",
    )
    yield "The code is in `benchmarks/`, whose README lists further benchmarks."


def _this_run(results: Results) -> Iterator[str]:
    yield bullets(*results.failures(), *results.repetitions())
    yield paragraph(version_list(results.versions()))
