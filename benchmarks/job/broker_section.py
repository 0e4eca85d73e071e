"""The section of the comparison page: the main job beside Celery, Dramatiq and FastStream."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.figures import Figures
from benchmarks.job.comparison import BROKER_LOAD
from benchmarks.job.contestants import PAIRS, Contestant
from benchmarks.job.sections import RATIO_LEGEND, rounds_of, throughput_ratio
from benchmarks.job.workload import (
    CALLERS,
    CONCURRENCY,
    DEFECTS,
    FIXED_RATE,
    KEYS_PER_CALLER,
    LATENCIES,
    ORDERS,
    RECOVERY_SECONDS,
    THROUGHPUT,
    TUNED_OPTIONS,
)
from benchmarks.markdown import bullets, count, mean, paragraph, percentiles, span, table
from benchmarks.parts import BROKERS
from benchmarks.results import Results
from benchmarks.section import Section

HEAD = ("Broker", "Library (concurrency)", "Orders/s", "reliamq ÷ peer", "p50/p99, ms", "Lost/doubled/reordered")


def by_broker(results: Results) -> dict[str, Figures]:
    return {broker: results[f"comparison-{broker}"].figures for broker in PAIRS}


def defects(figures: Figures, contestant: Contestant) -> str:
    return "/".join(count(figures.get(contestant.with_kills().label(metric))) for metric in DEFECTS)


def _cells(figures: Figures, contestant: Contestant, ratio: str) -> Iterator[str]:
    tuned = [count(figures[label]) for label in map(contestant.label, TUNED_OPTIONS) if label in figures]
    yield f"{contestant.title} ({', relay '.join(tuned)})" if tuned else contestant.title
    yield mean(figures.get(contestant.label(THROUGHPUT)))
    yield ratio
    yield "/".join(percentiles(figures, contestant.label(LATENCIES)))
    yield f"{defects(figures, contestant)} of {count(figures.get(contestant.with_kills().label(ORDERS)))}"


def _rows(results: Results) -> Iterator[tuple[str, ...]]:
    for broker, figures in by_broker(results).items():
        previous = None
        for ours, peer in PAIRS[broker]:
            if ours != previous:
                yield BROKERS[broker], *_cells(figures, ours, "")
            yield BROKERS[broker], *_cells(figures, peer, throughput_ratio(figures, ours, peer))
            previous = ours


def _body(results: Results) -> Iterator[str]:
    load = BROKER_LOAD
    rounds = span([rounds_of(figures) for figures in by_broker(results).values()])

    yield paragraph(f"""
        Each library runs [the main job](performance.md#the-main-job) in one producer and one worker process, without
        batch handlers. Relays run in the producer. Sync rows use SQLAlchemy on psycopg, and async rows on asyncpg. Each
        of {rounds} rounds has {load.full_seconds:g} s of full load from {CALLERS} callers, and
        {load.fixed_rate_seconds:g} s at {FIXED_RATE} orders per second for the latency.""")
    yield table(HEAD, _rows(results))
    yield bullets(
        f"""**Ratios** divide the rate of the preceding reliamq row by the peer's. {RATIO_LEGEND}""",
        f"""**The last column** is from a separate turn under full load, with {CALLERS * KEYS_PER_CALLER} keys, in which
        both processes get SIGKILL {load.kills} times. All leases and redelivery timeouts are {RECOVERY_SECONDS} s
        there. A committed order is lost if it has no effect after {load.loss_seconds:g} s without progress. Without an
        outbox, a kill between commit and publish loses it. It is reordered if a later order with its key overtook it;
        of the peers, only plain FastStream on Kafka is designed to prevent that.""",
        f"""**reliamq** has the production profile, and its default concurrency of {CONCURRENCY}. The turns are too
        short to include [reconciliation](performance.md#the-production-profile).""",
        """**The peers** await confirmations, acknowledge late, and deduplicate by inserting the order's id. Their
        concurrency was the fastest in a search. Celery uses its solo or thread pool. On Kafka, FastStream commits each
        offset. faststream-outbox relays to FastStream's worker.""",
        """**Durability differs.** Kafka has three replicas and `acks=all`. RabbitMQ has quorum queues on three nodes,
        except for Dramatiq, which declares an unreplicated classic queue. Redis flushes every write, but only reliamq
        waits for the replica. No server is killed here; see [Fault injection](fault-injection.md).""",
    )


COMPARISON = Section("## Measurements", "comparison", _body, "docs/about/comparison.md", has_rounds=True)
