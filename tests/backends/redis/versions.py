"""The server versions of the Redis tests.

A test runs on Redis 8, and on Valkey in `make soak`. If its subject differs between versions, a decorator from this
module adds other versions to `make test-full`.
"""

import pytest

from tests.support.servers.redis import RedisPair


def _version(name: str, *marks: pytest.MarkDecorator) -> object:
    return pytest.param(name, marks=[pytest.mark.xdist_group(name), *marks])


DEFAULT_VERSIONS = [_version("redis"), _version("valkey", pytest.mark.soak)]
CURRENT_VERSIONS = [_version("redis"), _version("valkey", pytest.mark.full)]
ALL_VERSIONS = [*CURRENT_VERSIONS, _version("redis-7", pytest.mark.full)]
"""Includes Redis 7.0, which has no WAITAOF, and runs only as a primary with a replica."""

on_redis_and_valkey = pytest.mark.parametrize("servers", CURRENT_VERSIONS, indirect=True)
on_every_version = pytest.mark.parametrize("servers", ALL_VERSIONS, indirect=True)


def servers_of(request: pytest.FixtureRequest, version: str) -> RedisPair:
    """Return the shared servers of a version, without keys."""
    return request.getfixturevalue(version.replace("-", "_"))
