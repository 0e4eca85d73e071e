"""Decides when a worker leaves its partitions to workers that handle more message types.

A registration does not show that its workers do any work. So a consumer that works, and has a peer with fewer types,
keeps offering a *takeover* in its registration. The peer stays out of the group only while that offer is recent (C17).
"""

from __future__ import annotations

from collections.abc import Sequence

from reliamq.deployment.registry.entries import Registration
from reliamq.deployment.registry.snapshot import HEARTBEAT_SECONDS, TAKEOVER_SECONDS
from reliamq.deployment.registry.watcher import POLL_SECONDS, Watcher
from reliamq.runtime.waits import Reason
from reliamq.telemetry.health import ComponentHealth
from reliamq.topics.groups import GroupKey

__all__ = ["can_take_over", "is_taken_over"]

OVERDUE_SECONDS = HEARTBEAT_SECONDS + POLL_SECONDS + 1.0
"""Version 0.4 makes no offers, so its workers are assumed to work until their heartbeat is this old."""
HARMLESS_REASONS = (Reason.ANNOUNCING_TYPES, Reason.SCHEDULE_SHARED, Reason.HANDLED_BY_PEERS)


def can_take_over(health: ComponentHealth) -> bool:
    """Return whether a consumer is in its group, and handles its messages successfully."""
    return not health.is_failing and all(wait.reason in HARMLESS_REASONS for wait in health.current_waits())


def is_taken_over(group: GroupKey, types: frozenset[str], watchers: Sequence[Watcher]) -> bool:
    """Return whether a worker with these types and more offers to take a group over, on each broker that responds."""
    snapshots = [watcher.snapshot for watcher in watchers if watcher.snapshot is not None and watcher.error is None]
    return bool(snapshots) and all(
        any(_offers_takeover(entry.value, snapshot.age_of(entry), group, types) for entry in snapshot.live_entries())
        for snapshot in snapshots
    )


def _offers_takeover(registration: Registration, age: float, group: GroupKey, types: frozenset[str]) -> bool:
    # If each version lacks a type of the other, both keep their partitions, and only those messages wait
    if not types < registration.types_of(group):
        return False
    if registration.takeovers is None:
        return age < OVERDUE_SECONDS
    return registration.takeover_ages(age).get(group, TAKEOVER_SECONDS) < TAKEOVER_SECONDS
