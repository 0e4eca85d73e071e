"""These tests run on Valkey 9 and on Redis 7.0, each on its own servers."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from reliamq_redis.settings import RedisSettings, read_settings
from tests.backends.redis.steps import declare
from tests.support.servers.redis import RedisServers

KINDS = ("redis", "valkey")
ALWAYS_ON_BOTH = {"test_client", "test_conformance", "test_errors", "test_settings", "test_window_model"}


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Both keep the same promises, as the conformance kit shows; beyond it the turn of Redis is a long form."""
    for item in items:
        in_this_folder = item.path.parent == Path(__file__).parent and item.path.stem not in ALWAYS_ON_BOTH
        if in_this_folder and "redis" in item.name.partition("[")[2]:
            item.add_marker(pytest.mark.soak)


@pytest.fixture(params=[pytest.param(kind, marks=pytest.mark.xdist_group(kind)) for kind in KINDS])
def servers(request: pytest.FixtureRequest) -> RedisServers:
    """The servers; a test that breaks them mends them."""
    found = request.getfixturevalue(request.param)
    assert found
    return found


@pytest.fixture
def whole(servers: RedisServers) -> Iterator[RedisServers]:
    """The servers, whole, and mended after the test."""
    servers.wait_until_healthy()
    yield servers
    servers.start()
    servers.wait_until_healthy()


@pytest.fixture
def settings(servers: RedisServers) -> RedisSettings:
    """Settings of the pair."""
    return read_settings(servers.url, {})


@pytest.fixture
def proxied(servers: RedisServers) -> RedisSettings:
    """Settings of the pair, through the proxy in front of its primary."""
    return read_settings(servers.proxied_url, {"request_timeout_seconds": 2})


@pytest.fixture
async def topic(settings: RedisSettings) -> str:
    """A topic with the group ``g``."""
    return await declare(settings, "g")
