"""Soak tests on RabbitMQ, with many seeds, many messages and killed nodes."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from reliamq_rabbitmq.settings import read_settings
from tests.backends.all.test_consuming import handle_slowly, rebalance_repeatedly, stop_cleanly
from tests.backends.rabbitmq.test_publishing import confirm_and_kill_all
from tests.integrations.proving.test_prove import BROKEN
from tests.integrations.proving.test_prove_cluster import kill_broker, url
from tests.support.brokers import on_rabbitmq
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.system.soak.checks import (
    RecordProperty,
    assert_detects_broken_rule,
    assert_survives_kills,
)

pytestmark = [pytest.mark.soak, pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq"), pytest.mark.timeout(7200)]


@pytest.mark.parametrize("seed", range(1, 11))
def test_twenty_thousand_messages_while_everything_is_killed(
    breakable_rabbitmq: RabbitmqCluster, seed: int, record_property: RecordProperty
) -> None:
    """Kills a process every five seconds and a node every eight, but never two nodes at once."""
    assert_survives_kills(url(breakable_rabbitmq), kill_broker(breakable_rabbitmq), seed, record_property, interval=8)


@pytest.mark.parametrize("seed", range(1, 4))
@pytest.mark.parametrize(("rule", "counter"), BROKEN)
def test_a_broken_rule_is_detected_with_every_seed(
    breakable_rabbitmq: RabbitmqCluster, rule: str, counter: str, seed: int, record_property: RecordProperty
) -> None:
    assert_detects_broken_rule(url(breakable_rabbitmq), rule, counter, seed, record_property)


async def test_twenty_thousand_confirmed_messages_and_all_nodes_killed(breakable_rabbitmq: RabbitmqCluster) -> None:
    settings = read_settings(breakable_rabbitmq.url, {**breakable_rabbitmq.options, "partitions": 4})
    await confirm_and_kill_all(breakable_rabbitmq, settings, count=20_000)


async def test_a_handler_of_ninety_seconds(rabbitmq: RabbitmqCluster, tmp_path: Path) -> None:
    await handle_slowly(on_rabbitmq(rabbitmq), tmp_path, f"soak-{time.time_ns()}", seconds=90)


async def test_a_hundred_clean_stops_under_load(rabbitmq: RabbitmqCluster, tmp_path: Path) -> None:
    await stop_cleanly(on_rabbitmq(rabbitmq), tmp_path, f"soak-{time.time_ns()}", stops=100)


async def test_a_minute_of_continuous_rebalances(rabbitmq: RabbitmqCluster, tmp_path: Path) -> None:
    await rebalance_repeatedly(on_rabbitmq(rabbitmq), tmp_path, f"soak-{time.time_ns()}", seconds=60, messages=6_000)
