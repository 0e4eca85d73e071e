"""Soak tests on Redis and Valkey, with many seeds, many messages, and killed primaries."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from reliamq_redis.settings import read_settings
from tests.backends.all.test_consuming import handle_slowly, rebalance_repeatedly, stop_cleanly
from tests.backends.redis.helpers import declare
from tests.backends.redis.test_publishing import confirm_and_kill
from tests.integrations.proving.test_prove import BROKEN
from tests.integrations.proving.test_prove_cluster import kill_broker
from tests.support.brokers import on_redis
from tests.support.servers.redis import RedisServers
from tests.system.soak.checks import (
    RecordProperty,
    assert_detects_broken_rule,
    assert_survives_kills,
)

pytestmark = [pytest.mark.soak, pytest.mark.anyio, pytest.mark.timeout(7200)]
KINDS = ("redis", "valkey")


@pytest.fixture(params=[pytest.param(kind, marks=pytest.mark.xdist_group(kind)) for kind in KINDS])
def servers(request: pytest.FixtureRequest) -> RedisServers:
    return request.getfixturevalue(f"breakable_{request.param}")


@pytest.mark.parametrize("seed", range(1, 11))
def test_twenty_thousand_messages_while_everything_is_killed(
    servers: RedisServers, seed: int, record_property: RecordProperty
) -> None:
    """An application process and the primary are each killed every five seconds."""
    assert_survives_kills(servers.url, kill_broker(servers), seed, record_property, min_kills=5)


@pytest.mark.parametrize("seed", range(1, 4))
@pytest.mark.parametrize(("rule", "counter"), BROKEN)
def test_a_broken_rule_is_detected_with_every_seed(
    servers: RedisServers, rule: str, counter: str, seed: int, record_property: RecordProperty
) -> None:
    assert_detects_broken_rule(servers.url, rule, counter, seed, record_property)


async def test_twenty_thousand_confirmed_messages_and_both_servers_killed(servers: RedisServers) -> None:
    settings = read_settings(servers.url, {})
    await confirm_and_kill(servers, settings, await declare(settings, "g"), count=20_000)


async def test_a_handler_of_ninety_seconds(servers: RedisServers, tmp_path: Path) -> None:
    await handle_slowly(on_redis(servers), tmp_path, f"soak-{time.time_ns()}", seconds=90)


async def test_a_hundred_clean_stops_under_load(servers: RedisServers, tmp_path: Path) -> None:
    await stop_cleanly(on_redis(servers), tmp_path, f"soak-{time.time_ns()}", stops=100)


async def test_a_minute_of_rebalances(servers: RedisServers, tmp_path: Path) -> None:
    await rebalance_repeatedly(on_redis(servers), tmp_path, f"soak-{time.time_ns()}", seconds=60, messages=6_000)
