"""The page's sections on scale. Each depends only on its own parts, and says when and where they were measured."""

from __future__ import annotations

from collections.abc import Iterator

from tests.system.scale import scenario
from tests.system.scale.database import MAX_CONNECTIONS, SLOW_SECONDS

from benchmarks.figures import MIN_ROUNDS, OURS, Figures, spread
from benchmarks.markdown import bullets, count, median, paragraph, percentiles, ratio, table
from benchmarks.parts import BROKERS
from benchmarks.results import Results
from benchmarks.scale import fairness, hot_key, system
from benchmarks.scale.versions import RELEASED, VERSIONS
from benchmarks.section import Section


def _phase_cells(figures: Figures, phase: str) -> Iterator[str]:
    for metric in (system.REQUESTS, system.FAILED_REQUESTS, system.WRONG_EFFECTS, system.PEAK_CONNECTIONS):
        yield count(figures.get(f"{metric}: {phase}"))
    yield " / ".join(percentiles(figures, f"{system.RESPONSE_TIMES}: {phase}"))
    yield " / ".join(percentiles(figures, f"{system.LATENCIES}: {phase}", (50, 99, 100)))

    shares = figures.get(f"{system.SHARES}: {phase}")
    yield f"{min(shares):.2f}–{max(shares):.2f}" if shares else "–"


def _restart_cells(figures: Figures) -> Iterator[str]:
    labels = (f"{system.LATENCIES}: {scenario.RESTART}", system.RELEASED_LATENCIES)
    yield " / ".join(percentiles(figures, system.RELEASED_LATENCIES, (50, 99, 100)))
    yield ratio(*(figures.percentile(label, 99) for label in labels))


def _system(results: Results) -> Iterator[str]:
    size = scenario.REAL
    rows = [
        (f"{BROKERS[broker]}, {topics} topics", phase, *_phase_cells(results[f"system-{broker}"].figures, phase))
        for broker, topics in size.topics.items()
        for phase in (scenario.STEADY, scenario.BACKLOG, scenario.RESTART, scenario.RESTARTED)
    ]
    counts = ("Requests", "Failed", "Lost, duplicated or reordered", "Peak connections")
    times = ("Response p50 / p99, ms", "Latency p50 / p99 / longest, ms")

    yield paragraph(f"""
        {size.web_processes} FastAPI processes with their embedded relays and {size.workers} workers share one
        PostgreSQL with `max_connections = {MAX_CONNECTIONS}`, as an ordinary role. They have the production profile,
        and one transactional handler for each topic. Redis has a replica. Kafka and RabbitMQ have one node, with the
        replication and `durability` settings to match. All other settings are the defaults. The processes and servers
        compete for one machine's cores, which lengthens the times.""")
    yield table(("Broker", "Phase", *counts, *times, "A worker's messages ÷ the mean"), rows)
    yield bullets(
        f"""**Steady traffic** is {size.rate:g} requests per second, spread evenly over the topics. It continues through
        all phases, and no request is retried. The scenario runs once on each broker.""",
        f"""**The backlog** is kept at {scenario.BACKLOG_PER_WORKER * size.workers:,} messages whose handlers hold their
        connections for {SLOW_SECONDS} s. Meanwhile, {size.clients} concurrent clients send two bursts of requests, and
        one more web process starts. The latency includes the wait in the backlog.""",
        f"""**The rolling restart** replaces one worker and {size.web_processes // size.workers} web processes at a
        time. The old ones stop when the new ones are ready. On Redis it runs {system.RESTARTS["redis"]} times, because
        the p99 of a single restart varies more from run to run than between the versions.""",
    )
    yield paragraph(
        f"The {RELEASED} runs the same scenario afterwards. These are its latencies in the rolling restart."
    )
    yield table(
        ("Broker", f"{RELEASED.capitalize()}: p50 / p99 / longest, ms", f"{OURS}'s p99 ÷ {RELEASED}"),
        [(BROKERS[broker], *_restart_cells(results[f"system-{broker}"].figures)) for broker in size.topics],
    )


def _fairness(results: Results) -> Iterator[str]:
    figures = results["fairness"].figures
    rows = [
        (
            name,
            percentiles(figures, f"{fairness.ALONE}: {name}")[0],
            *percentiles(figures, f"{fairness.BESIDE}: {name}", (50, 100)),
            median(figures.get(f"{fairness.SLOW_THROUGHPUT}: {name}")),
        )
        for name in VERSIONS
    ]

    yield paragraph(f"""
        One worker runs on Redis. {len(fairness.SLOW_TOPICS)} topics have a backlog, and handlers that
        hold their connections for {SLOW_SECONDS} s. Another topic has a fast handler, and gets {fairness.MESSAGES}
        messages at random times, about {fairness.RATE} per second. The table has their latency.""")
    yield table(("Version", "p50 without the backlog, ms", "p50, ms", "Maximum, ms", "Slow messages per second"), rows)


def _hot_key_cells(figures: Figures, name: str) -> Iterator[str]:
    yield percentiles(figures, f"{hot_key.ALONE}: {name}")[0]
    yield " / ".join(percentiles(figures, f"{hot_key.BESIDE}: {name}", (50, 99, 100)))
    for percent in (50, 99):
        yield ratio(*(figures.percentile(f"{hot_key.BESIDE}: {each}", percent) for each in (name, RELEASED)))
    yield spread(figures.get(f"{hot_key.BURST_SECONDS}: {name}", []))


def _hot_key(results: Results) -> Iterator[str]:
    rows = [
        (BROKERS[broker], name, *_hot_key_cells(results[f"hot-key-{broker}"].figures, name))
        for broker in hot_key.CLUSTERS
        for name in VERSIONS
    ]
    latencies = ("p50 before, ms", "In the burst, p50 / p99 / longest, ms", f"p50 ÷ {RELEASED}", f"p99 ÷ {RELEASED}")

    yield paragraph(f"""
        One worker with a relay serves {hot_key.TOPICS} topics, with the production profile. A transaction commits
        {hot_key.BURST} orders with one key to one topic, while the other topics get {hot_key.RATE} orders per second.
        The table has the latency of those other orders, from commit to commit, until the burst's last effect. It covers
        {MIN_ROUNDS} bursts after a warm-up. Kafka, RabbitMQ and NATS have three nodes, and Redis has a replica.""")
    yield table(("Broker", "Version", *latencies, "The burst takes, s"), rows)
    yield paragraph("""
        RabbitMQ and NATS confirm the messages of a key one by one, so the relay limits each key's share of a batch.
        Kafka and Redis need no such limit. Their delay comes from sharing the machine and the servers with the
        burst.""")


SECTIONS = (
    Section("## Many topics and processes", "system", _system),
    Section("## A fast topic beside slow ones", "fairness", _fairness),
    Section("## Other topics beside a hot key", "hot-key", _hot_key),
)
