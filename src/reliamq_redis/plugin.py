"""The hooks of the Redis backend, which reliamq finds by the entry point `redis`, group `reliamq.backends`."""

from __future__ import annotations

from collections.abc import Mapping

from reliamq.spi import Backend, Capabilities, Durability, Leases, hookimpl
from reliamq_redis.backend import CAPABILITIES, RedisBackend
from reliamq_redis.leases.opening import RedisLeases
from reliamq_redis.settings import SCHEMES


@hookimpl
def reliamq_schemes() -> Mapping[str, Capabilities]:
    """Return what the backend can do, by URL scheme: `redis[s][+sentinel|+cluster]`, and the same with `valkey`."""
    return dict.fromkeys(SCHEMES, CAPABILITIES)


@hookimpl
def reliamq_backend(url: str, settings: Mapping[str, object]) -> Backend:
    """Make the backend for a broker's URL, without connecting.  settings: the configuration's section for Redis."""
    return RedisBackend(url, settings)


@hookimpl
def reliamq_leases(url: str, settings: Mapping[str, object], durability: Durability) -> Leases:
    """Make the object that keeps leases and locks on the servers of a URL, without connecting.

    settings: the configuration's section for Redis.  durability: what a lease must survive.
    """
    return RedisLeases(url, settings, durability)
