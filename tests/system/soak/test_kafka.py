"""Soak tests on Kafka, with many seeds, many messages and killed brokers."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.backends.all.test_consuming import handle_slowly, rebalance_repeatedly, stop_cleanly
from tests.integrations.proving.test_prove import BROKEN
from tests.integrations.proving.test_prove_cluster import kill_broker, url
from tests.support.brokers import on_kafka
from tests.support.servers.kafka import KafkaCluster
from tests.system.soak.checks import (
    RecordProperty,
    assert_backlog_needs_bounded_memory,
    assert_detects_broken_rule,
    assert_survives_kills,
)

pytestmark = [pytest.mark.soak, pytest.mark.anyio, pytest.mark.xdist_group("kafka"), pytest.mark.timeout(7200)]


@pytest.mark.parametrize("seed", range(1, 11))
def test_twenty_thousand_messages_survive_process_and_broker_kills(
    breakable_kafka: KafkaCluster, seed: int, record_property: RecordProperty
) -> None:
    """A process and a broker are killed every five seconds, but never two brokers at once."""
    assert_survives_kills(url(breakable_kafka), kill_broker(breakable_kafka), seed, record_property)


@pytest.mark.parametrize("seed", range(1, 4))
@pytest.mark.parametrize(("rule", "counter"), BROKEN)
def test_a_broken_rule_is_detected_with_every_seed(
    breakable_kafka: KafkaCluster, rule: str, counter: str, seed: int, record_property: RecordProperty
) -> None:
    assert_detects_broken_rule(url(breakable_kafka), rule, counter, seed, record_property)


async def test_a_handler_may_run_three_times_as_long_as_the_poll_interval(kafka: KafkaCluster, tmp_path: Path) -> None:
    await handle_slowly(on_kafka(kafka), tmp_path, f"soak-{time.time_ns()}", seconds=90, poll_interval_seconds=30)


async def test_a_hundred_clean_stops_under_load(kafka: KafkaCluster, tmp_path: Path) -> None:
    await stop_cleanly(on_kafka(kafka), tmp_path, f"soak-{time.time_ns()}", stops=100)


async def test_a_minute_of_continuous_rebalances(kafka: KafkaCluster, tmp_path: Path) -> None:
    await rebalance_repeatedly(on_kafka(kafka), tmp_path, f"soak-{time.time_ns()}", seconds=60, messages=6_000)


def test_a_backlog_of_a_million_messages_needs_bounded_memory(
    kafka: KafkaCluster, record_property: RecordProperty
) -> None:
    assert_backlog_needs_bounded_memory("kafka", record_property)
