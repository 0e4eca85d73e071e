"""Tells which former brokers a completed migration has left empty."""

from __future__ import annotations

from collections.abc import Collection

from reliamq.deployment.registry.snapshot import Snapshot

__all__ = ["is_drained"]


def is_drained(snapshot: Snapshot, former_identity: str, topics: Collection[str]) -> bool:
    """Return whether these topics have moved to the snapshot's broker, and nothing of them is left on a former one."""
    routes = [snapshot.route_of(topic) for topic in topics]
    return all(route is not None and former_identity in route.drained for route in routes)
