"""Soak tests on Kafka, with many seeds, many messages and killed brokers."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.backends.all.test_consuming import handle_slowly, rebalance_repeatedly, stop_cleanly
from tests.integrations.proving.test_prove import BROKEN, prove
from tests.integrations.proving.test_prove_cluster import NO_VIOLATIONS, kill_broker, url
from tests.support.brokers import on_kafka
from tests.support.servers.kafka import KafkaCluster
from tests.system.soak.test_embedded import Note, judge_backlog, note

pytestmark = [pytest.mark.soak, pytest.mark.anyio, pytest.mark.xdist_group("kafka"), pytest.mark.timeout(7200)]


@pytest.mark.parametrize("seed", range(1, 11))
def test_twenty_thousand_messages_survive_process_and_broker_kills(
    breakable_kafka: KafkaCluster, seed: int, record_property: Note
) -> None:
    """A process and a broker are killed every five seconds, but never two brokers at once."""
    code, counters = prove(
        *("--broker", url(breakable_kafka), "--messages", "20000", "--seed", str(seed), "--kill-every", "5"),
        *("--kill-broker", kill_broker(breakable_kafka), "--kill-broker-every", "5", "--deadline", "600"),
        timeout=3600,
    )
    note(record_property, counters)

    assert {name: counters[name] for name in NO_VIOLATIONS} == NO_VIOLATIONS, counters
    assert code == 0, counters
    assert counters["confirmed"] == counters["committed"] == counters["effects"] == 19_000
    assert counters["broker_kills"] >= 3
    assert counters["kills"] >= 8


@pytest.mark.parametrize("seed", range(1, 4))
@pytest.mark.parametrize(("rule", "counter"), BROKEN)
def test_a_broken_rule_is_detected_with_every_seed(
    breakable_kafka: KafkaCluster, rule: str, counter: str, seed: int, record_property: Note
) -> None:
    code, counters = prove(
        *(
            "--broker",
            url(breakable_kafka),
            "--break",
            rule,
            "--messages",
            "1000",
            "--deadline",
            "20",
            "--seed",
            str(seed),
        ),
        timeout=600,
    )
    note(record_property, counters)

    assert code == 1
    assert counters[counter] > 0


async def test_a_handler_may_run_three_times_as_long_as_the_poll_interval(kafka: KafkaCluster, tmp_path: Path) -> None:
    await handle_slowly(on_kafka(kafka), tmp_path, f"soak-{time.time_ns()}", seconds=90, poll_interval_seconds=30)


async def test_a_hundred_clean_stops_under_load(kafka: KafkaCluster, tmp_path: Path) -> None:
    await stop_cleanly(on_kafka(kafka), tmp_path, f"soak-{time.time_ns()}", stops=100)


async def test_a_minute_of_continuous_rebalances(kafka: KafkaCluster, tmp_path: Path) -> None:
    await rebalance_repeatedly(on_kafka(kafka), tmp_path, f"soak-{time.time_ns()}", seconds=60, messages=6_000)


def test_a_backlog_of_a_million_messages_needs_bounded_memory(kafka: KafkaCluster, record_property: Note) -> None:
    judge_backlog("kafka", record_property)
