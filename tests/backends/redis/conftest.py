"""Fixtures for the Redis tests. `versions.py` describes which servers they run on."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from reliamq_redis.settings import RedisSettings, read_settings
from tests.backends.redis.helpers import declare
from tests.backends.redis.versions import DEFAULT_VERSIONS, servers_of
from tests.support.servers.proxy import Proxy
from tests.support.servers.redis import RedisPair


@pytest.fixture(params=DEFAULT_VERSIONS)
def servers(request: pytest.FixtureRequest) -> RedisPair:
    """The shared servers. A test needs the marker `full` for TLS, Sentinel or Cluster."""
    return servers_of(request, request.param)


@pytest.fixture
def breakable(servers: RedisPair) -> Iterator[RedisPair]:
    """Healthy servers, which the test may kill or pause."""
    servers.wait_until_healthy()
    yield servers
    servers.start()
    servers.wait_until_healthy()


@pytest.fixture
def settings(servers: RedisPair) -> RedisSettings:
    """Settings of the pair, with a request timeout that a busy machine does not exceed."""
    return read_settings(servers.url, {"request_timeout_seconds": 30})


@pytest.fixture
def proxy(servers: RedisPair) -> Iterator[Proxy]:
    """A proxy in front of the pair's primary."""
    ports = servers.ports[servers.primary]
    with Proxy(ports.proxied, ports.plain) as proxy:
        yield proxy


@pytest.fixture
def proxied(servers: RedisPair) -> RedisSettings:
    """Settings that connect through `proxy`, with a short request timeout."""
    return read_settings(servers.proxied_url, {"request_timeout_seconds": 2})


@pytest.fixture
async def topic(settings: RedisSettings) -> str:
    """A topic with the group `g`."""
    return await declare(settings, "g")


@pytest.fixture
def frequent_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make consumers poll their partitions often. A short lease would do that too, but would expire under load."""
    monkeypatch.setattr("reliamq_redis.consuming.partition.MAX_POLL_SECONDS", 0.2)
