"""Tells which former brokers a completed migration has left empty."""

from __future__ import annotations

from collections.abc import Collection

from reliamq.deployment.registry.snapshot import Snapshot

__all__ = ["is_drained"]


def is_drained(snapshots: Collection[Snapshot], former_identity: str, topic: str) -> bool:
    """Return whether a topic has moved to one of the snapshots' brokers, and nothing of it is left on a former one."""
    routes = (snapshot.route_of(topic) for snapshot in snapshots)
    return any(route is not None and former_identity in route.drained for route in routes)
