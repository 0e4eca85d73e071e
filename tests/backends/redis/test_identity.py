"""The identity of a Redis database, beyond the conformance suite (S6)."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from reliamq.spi import BrokerUnavailable
from reliamq_redis.backend import RedisBackend
from tests.backends.redis.test_sentinel_and_cluster import promote
from tests.backends.redis.topology import monitored_pair, shard_of
from tests.backends.redis.versions import on_every_version
from tests.support.servers.redis import RedisPair, RedisServers
from tests.support.servers.restorable_redis import run_restorable_redis
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full]


async def identity_at(url: str, **settings: object) -> str:
    return await RedisBackend(url, {"request_timeout_seconds": 30, **settings}).read_identity()


@on_every_version
async def test_each_database_has_its_own_identity(servers: RedisPair) -> None:
    assert await identity_at(servers.url) != await identity_at(f"{servers.url}/1")


@on_every_version
async def test_an_identity_is_not_returned_before_it_is_replicated(servers: RedisPair) -> None:
    for _ in range(2):  # the second call finds the value that the first has written
        with pytest.raises(BrokerUnavailable):
            await identity_at(servers.url, replicas=2, request_timeout_seconds=0.5)

    assert await identity_at(servers.url) == await identity_at(servers.url, replicas=2)


@pytest.mark.parametrize("appendonly", ["yes", "no"])
async def test_a_single_server_has_an_identity_with_default_settings(tmp_path: Path, appendonly: str) -> None:
    with run_restorable_redis(tmp_path) as broker:
        broker.server("CONFIG SET", "appendonly", appendonly)

        assert await identity_at(broker.url.partition("?")[0]) == await identity_at(broker.url)


async def test_the_identity_survives_a_cluster_failover(breakable: RedisServers) -> None:
    (identity,) = set(await asyncio.gather(*[identity_at(breakable.cluster_url) for _ in range(4)]))

    await promote(breakable, shard_of(breakable, "reliamq:identity:{broker}")[1])

    await eventually(lambda: is_read_unchanged(breakable.cluster_url, identity))


async def test_the_identity_survives_a_sentinel_failover(breakable: RedisServers) -> None:
    identity = await identity_at(breakable.sentinel_url)

    primary, _ = monitored_pair(breakable)
    primary.kill()

    await eventually(lambda: is_read_unchanged(breakable.sentinel_url, identity))


async def is_read_unchanged(url: str, identity: str) -> bool:
    try:
        assert await identity_at(url) == identity
    except BrokerUnavailable:
        return False
    return True
