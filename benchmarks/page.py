"""Writes docs/about/performance.md and its chart from the results.

The prose describes methods only. Every outcome is in a table, so the page is true whatever was measured.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks import idle, plot
from benchmarks.figures import OURS, Figures, spread
from benchmarks.job import contestants
from benchmarks.job.contestants import Contestant
from benchmarks.job.workload import CALLERS, CONCURRENCY, LATENCY, MAX_PENDING, REPEATED_TURNS, ROUND_TRIPS, THROUGHPUT
from benchmarks.markdown import bullets, median, paragraph, table
from benchmarks.measuring import CALLERS as RAW_CALLERS
from benchmarks.results import Results

PAGE = "about/performance.md"
PICTURE = "pictures/performance.svg"
BROKERS = {
    "postgresql": "PostgreSQL",
    "kafka": "Kafka",
    "rabbitmq": "RabbitMQ",
    "redis": "Redis",
    "nats": "NATS",
    "embedded": "Embedded",
}
JOB_PARTS = {
    "job": "PostgreSQL",
    "job-kafka": "Kafka",
    "job-rabbitmq": "RabbitMQ",
    "job-redis": "Redis",
    "job-nats": "NATS",
}
SWITCHES = {"uvloop": "uvloop", "metrics": "`--metrics`", "traces": "Traces, 1% sampled"}


def write(results: Results, folder: Path) -> Path:
    """Write the page and its chart into a documentation folder, and return the page's path."""
    figures = results["job"].figures
    sections = (_introduction, _main_job, _brokers, _workers, _raw_throughput, _tasks, _switches, _method, _this_run)
    blocks = [block for section in sections for block in section(results) if block]

    for name, text in ((PICTURE, plot.svg(_ranking(figures), figures)), (PAGE, "\n\n".join(blocks) + "\n")):
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text, "utf-8")
    return folder / PAGE


def _ranking(figures: Figures) -> list[Contestant]:
    def throughput(contestant: Contestant) -> float:
        return statistics.median(figures.get(f"{THROUGHPUT}: {contestant.name}", [0]))

    return sorted(contestants.ON_POSTGRESQL, key=throughput, reverse=True)


def _introduction(results: Results) -> Iterator[str]:
    first = results.earliest
    later = [f"`{part}` ({result.run} UTC)" for part, result in results.items() if result.run != first.run]
    origin = (
        f"These parts were repeated in a later run: {', '.join(later)}." if later else "All figures are from that run."
    )

    yield "# Performance"
    yield paragraph("""
        This page compares reliamq with other libraries and with hand-written code. To make your own application faster,
        see [Tuning](../operations/tuning.md).""")
    yield paragraph(f"""
        A run of `make bench` on {first.run.partition(" ")[0]} generated the page. {origin} Clients and servers shared
        one machine: {first.machine}. Rates depend heavily on the machine, so rely on the ratios. Each figure is the
        median of its rounds, and parentheses show the minimum and the maximum.""")


def _job_cells(figures: Figures, name: str, reference: str) -> tuple[str, str, str, str]:
    """Return a contestant's name, its throughput, the ratio to that of `reference`, and its idle latency."""
    throughput = f"{THROUGHPUT}: {name}"
    return (
        name,
        spread(figures.get(throughput, [])),
        median(figures.ratios(throughput, f"{THROUGHPUT}: {reference}")),
        median(figures.get(f"{LATENCY}: {name}")),
    )


def _main_job(results: Results) -> Iterator[str]:
    figures = results["job"].figures
    rows = [
        (
            *_job_cells(figures, contestant.name, contestants.PGQUEUER.name),
            median(figures.get(f"{ROUND_TRIPS}: {contestant.name}")),
            contestant.guarantee,
        )
        for contestant in _ranking(figures)
    ]

    yield "## The main job"
    yield paragraph(f"""
        The application commits an order and its message in one transaction. The message travels to a handler, which
        inserts one row, the order's *effect*, in a second transaction. One process runs {CALLERS} concurrent callers,
        the handlers, and reliamq's relay. PostgreSQL is both the database and the broker.""")
    yield f"![Throughput and idle latency of the main job with each library](../{PICTURE})"
    yield table(("", "Orders per second", "÷ pgqueuer", "Idle latency, ms", "Round trips per order", "Guarantee"), rows)
    yield bullets(
        """A *session* is SQLAlchemy's `AsyncSession`, and a *connection* is a
        [native connection](../guides/native-connections.md). Callers and handlers use the same kind.""",
        """With *batches*, the handler is still called for each order, and up to 100 calls share a commit. In reliamq,
        this is [`batch=Batch()`](../guides/batches.md).""",
        """The hand-written code shows what the job costs without a library. It has one table of jobs, and works only
        within one process.""",
        """The other libraries' guarantees were read in their documentation, and this benchmark does not test them.
        Their handlers insert a processed id together with the effect, so that all contestants do the same job.
        [Fault injection](fault-injection.md) tests reliamq's guarantees.""",
    )


def _brokers(results: Results) -> Iterator[str]:
    rows = []
    for part, title in JOB_PARTS.items():
        figures = results[part].figures
        rates = [spread(figures.get(f"{THROUGHPUT}: {ours.name}", [])) for ours in contestants.ON_OTHER_BROKERS]
        latencies = [median(figures.get(f"{LATENCY}: {ours.name}")) for ours in contestants.ON_OTHER_BROKERS]
        rows.append((title, *rates, *latencies))

    yield "## The main job on each broker"
    yield paragraph("""
        The database is PostgreSQL in every row. The brokers were measured one after another, and each cluster shared
        the machine's cores with the application, so small differences between rows are not significant.""")
    rate_columns = ("Orders per second, default session", "Orders per second, asyncpg connection")
    latency_columns = ("Idle latency, ms, default session", "Idle latency, ms, asyncpg connection")
    yield table(("Broker", *rate_columns, *latency_columns), rows)


def _workers(results: Results) -> Iterator[str]:
    figures = results["job-workers"].figures
    single = contestants.WITH_WORKERS[0].name
    rows = [_job_cells(figures, contestant.name, single) for contestant in contestants.WITH_WORKERS]

    yield "## Worker processes"
    yield paragraph(f"""
        Here the handler runs under `reliamq run --workers N`, with default sessions and PostgreSQL as the broker. The
        callers and the relay remain in one process. That process, the workers and PostgreSQL compete for
        {results.earliest.cores} cores, which bounds the rate. The table therefore does not show how workers scale when
        each has its own core.""")
    yield table(("", "Orders per second", "÷ 1 worker", "Idle latency, ms"), rows)

    idle_figures = results["idle"].figures
    counts = [idle_figures.get(label) for label in (idle.CONNECTIONS, idle.CONNECTIONS_AFTER_MESSAGES)]
    connections = [f"{max(values):.0f}" if values else "–" for values in counts]
    yield paragraph(f"""
        The next table shows the cost of one worker without messages. It subscribes to {idle.TOPICS} topics on Redis,
        with {len(idle.GROUPS)} consumer groups each.""")
    yield table(
        ("CPU, % of a core", "Connections", "Connections after a message on each topic"),
        [(spread(idle_figures.get(idle.CPU_PERCENT, [])), *connections)],
    )


def _raw_throughput(results: Results) -> Iterator[str]:
    yield "## Raw broker throughput"
    yield paragraph(f"""
        These rates involve no outbox and no transaction, so do not size a system by them. {RAW_CALLERS} callers publish
        a model of 250 bytes, and each waits for its confirmation. One worker then consumes the backlog with an empty
        handler and `effects="repeatable"`.""")
    for work in ("publish", "consume"):
        rows = [row for part, title in BROKERS.items() for row in _raw_rows(work, title, results[part].figures)]
        yield table((work.title(), "Messages per second", "÷ bare client", "÷ FastStream"), rows)

    unsafe = median(results["kafka"].figures.beside("consume", "FastStream, unsafe"))
    yield paragraph(f"""
        FastStream uses its safest settings, which on Kafka commit the offset after each message. Its default commits on
        a timer, and can lose messages. reliamq's consume rate divided by that default's is {unsafe}.""")


def _raw_rows(work: str, title: str, figures: Figures) -> Iterator[Sequence[str]]:
    gathering = f"{work}: bare, gathering"
    bare = gathering if gathering in figures else f"{work}: bare"
    for variant in ("", ", 4 queues"):
        label = f"{work}: {OURS}{variant}"
        if label in figures or not variant:
            ratios = [median(figures.ratios(label, other)) for other in (bare, f"{work}: FastStream")]
            yield f"{title}{variant}", spread(figures.get(label, [])), *ratios


def _tasks(results: Results) -> Iterator[str]:
    figures = results["tasks"].figures
    rows = [(name, spread(figures.get(f"tasks: {name}", []))) for name in (OURS, "Celery", "dramatiq")]

    yield "### Task queues"
    yield paragraph("""
        One worker process on Redis runs tasks that only validate an order, and acknowledges each task after it has
        run.""")
    yield table(("", "Tasks per second"), rows)


def _switches(results: Results) -> Iterator[str]:
    figures = results["switches"].figures
    works = ("publish on Redis", "consume on Redis")
    rows = [
        (title, *(spread(figures.ratios(f"{work}: {switch}", f"{work}: nothing")) for work in works))
        for switch, title in SWITCHES.items()
    ]

    yield "### uvloop, metrics and traces"
    yield paragraph("""
        Each row is the raw throughput on Redis with one feature, divided by the throughput without it. The handler is
        empty, so metrics and traces weigh more here than in a real application.""")
    yield table(("", "Publish", "Consume"), rows)


def _method(results: Results) -> Iterator[str]:
    yield "## Method"
    yield bullets(
        """**Rounds.** The contestants of a comparison take turns, and ratios are computed within each round. The event
        loop is asyncio's, unless a row names uvloop. reliamq has its default settings, except for the partitions
        below.""",
        f"""**Main job.** Each turn has a new database and a warm-up. Callers wait while {MAX_PENDING} orders have no
        effect yet. The time runs from the first order to the last effect, by PostgreSQL's commit timestamps. A
        contestant has figures only if every order had exactly one effect.""",
        """**Idle latency** is the median time from an order's commit to its effect's commit, for orders that are at
        least 100 ms apart. The commit wakes the relay, because both are in one process. A separate relay
        [polls](../guides/publishing.md#relay-latency) by default, which adds latency.""",
        """**Round trips** are the TCP segments with data that the process sends to PostgreSQL under load.""",
        f"""**Peers.** pgqueuer has durable tables, and fetches 100 jobs at a time. procrastinate runs {CONCURRENCY}
        jobs at a time. Both apply their effects through asyncpg. faststream-outbox has sessions on asyncpg and
        {CONCURRENCY} workers, polls every 10 to 100 ms, and fetches and deletes 100 rows at a time.""",
        """**Servers.** PostgreSQL and the embedded broker flush every commit to disk. Kafka, RabbitMQ and NATS have
        three nodes, and Redis has a primary and a replica. Kafka topics have six partitions. On RabbitMQ, a group has
        one queue unless a row says four, which is reliamq's default.""",
        """**Bare clients** write the same bytes and headers, already serialized, with the same durability. On
        PostgreSQL, SQLite and Redis, their callers share a commit or a `WAIT`. They acknowledge in batches, and decode
        nothing. On RabbitMQ, they and FastStream publish directly to a queue, whereas reliamq publishes through the
        exchanges that deliver a message to every group. On Redis, FastStream waits for no replica.""",
    )
    yield paragraph("""
        The code is in `benchmarks/`. Three more benchmarks are not part of `make bench`. Run them as
        `build/bench/bin/python -m benchmarks.NAME`: `relay` drains an outbox into Kafka, `core` measures the CPU time
        per message without a broker, and `million BROKER` measures rates and memory with a backlog of a million
        messages.""")


def _this_run(results: Results) -> Iterator[str]:
    repeated = [
        f"In the part `{part}`, {label.partition(': ')[2]} failed one turn, and repeated it."
        for part, result in results.items()
        for label in result.figures
        if label.startswith(REPEATED_TURNS)
    ]
    yield bullets(*results.failures(), *repeated)

    versions = {f"Python {result.python}" for result in results.values()}
    versions |= {f"{name} {version}" for result in results.values() for name, version in result.versions.items()}
    unbreakable = sorted((version.replace(" ", "\N{NO-BREAK SPACE}") for version in versions), key=str.lower)
    yield paragraph(f"Versions: {', '.join(unbreakable)}.")
