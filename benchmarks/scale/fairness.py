"""The latency of a fast topic, alone and beside saturated topics with slow handlers, in one worker on Redis."""

from __future__ import annotations

import random
import time

from tests.support.run import supervised_run
from tests.system.migration.brokers import run_broker
from tests.system.scale.database import SLOW_SECONDS, database_server
from tests.system.scale.deployment import Deployment, deployed
from tests.system.scale.traffic import Traffic

from benchmarks.figures import Figures
from benchmarks.scale.versions import VERSIONS, released_version

FAST_TOPIC = 0
SLOW_TOPICS = range(1, 6)
BACKLOG = 1500
"""It lasts more than three minutes."""
MESSAGES = 60
RATE = 5

ALONE = "latencies alone, ms"
BESIDE = "latencies beside the slow topics, ms"
SLOW_THROUGHPUT = "slow messages per second"


def _latencies(deployment: Deployment, traffic: Traffic, messages: int) -> list[float]:
    """Send messages with different keys, and return their latencies once all are handled."""
    generator = random.Random(0)  # noqa: S311
    numbers = []
    for key in range(messages):
        numbers += traffic.send(FAST_TOPIC, key)
        time.sleep(generator.expovariate(RATE))

    deployment.wait_for_effects(numbers)
    return deployment.database.latencies(numbers)


def _take_turn(deployment: Deployment, name: str, figures: Figures, messages: int) -> None:
    web = deployment.start_web()
    deployment.wait_until_ready(deployment.start_worker(), web)
    traffic = Traffic([FAST_TOPIC])
    traffic.add(web)

    _latencies(deployment, traffic, RATE)  # a warm-up
    figures.samples[f"{ALONE}: {name}"] = [_latencies(deployment, traffic, messages // 2)]

    backlog = traffic.send_backlog(SLOW_TOPICS, BACKLOG)
    deployment.run_for(2 * SLOW_SECONDS)
    started = time.monotonic()
    pending_before = len(deployment.database.pending(backlog))
    figures.samples[f"{BESIDE}: {name}"] = [_latencies(deployment, traffic, messages)]

    # The slow handlers finish in waves, so they are counted for a whole number of those.
    time.sleep((started - time.monotonic()) % SLOW_SECONDS)
    handled = pending_before - len(deployment.database.pending(backlog))
    figures.add(f"{SLOW_THROUGHPUT}: {name}", handled / (time.monotonic() - started))
    assert not traffic.failures(), traffic.failures()


def measure(quick: bool) -> Figures:
    figures = Figures(versions=released_version())
    topics = 1 + len(SLOW_TOPICS)
    with supervised_run(), run_broker("redis") as broker, database_server() as server:
        for name, version in VERSIONS.items():
            with deployed(f"fair-{version}", server, topics, broker.url, broker.durability, version=version) as service:
                _take_turn(service, name, figures, RATE if quick else MESSAGES)
    return figures
