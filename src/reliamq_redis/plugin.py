"""Plugin hooks of the Redis backend: the entry point `redis` in the group `reliamq.backends`."""

from __future__ import annotations

from collections.abc import Mapping

from reliamq.spi import Backend, Capabilities, Durability, Leases, hookimpl
from reliamq_redis.backend import CAPABILITIES, RedisBackend
from reliamq_redis.leases.provider import RedisLeases
from reliamq_redis.settings import SCHEMES


@hookimpl
def reliamq_schemes() -> Mapping[str, Capabilities]:
    """Return the capabilities of each URL scheme: `redis[s][+sentinel|+cluster]`, and the same with `valkey`."""
    return dict.fromkeys(SCHEMES, CAPABILITIES)


@hookimpl
def reliamq_backend(url: str, settings: Mapping[str, object]) -> Backend:
    """Create the backend for a broker URL, without connecting."""
    return RedisBackend(url, settings)


@hookimpl
def reliamq_leases(url: str, settings: Mapping[str, object], durability: Durability) -> Leases:
    """Create the provider of leases and locks for a URL, without connecting."""
    return RedisLeases(url, settings, durability)
