"""Keeps a worker's consumers out of the groups that are held, renamed or removed. Its other groups keep running."""

from __future__ import annotations

import logging
import time
from collections.abc import Collection

from reliamq.deployment.registry.sessions import Session
from reliamq.extensions import WorkerContext
from reliamq.group_catalog import suspensions
from reliamq.topics.groups import GroupKey

__all__ = ["GroupAdmission"]

logger = logging.getLogger("reliamq.deployment")

UNREAD = "it has not read the broker's metadata yet"


class GroupAdmission:
    """Sets `ComponentHealth.suspension` for the consumers of these groups, from the snapshots of a session."""

    def __init__(self, session: Session, worker: WorkerContext, groups: Collection[GroupKey]) -> None:
        self._watchers = session.watchers
        self._worker = worker
        self._reasons: dict[GroupKey, str | None] = dict.fromkeys(groups)
        self._read_at: list[float] = []
        self._held: dict[GroupKey, str] = {}
        self._has_updated = False

    def update(self) -> None:
        """Apply the snapshots if they are new. The pauses are read more often, so they are about as recent."""
        snapshots = [watcher.snapshot for watcher in self._watchers if watcher.snapshot is not None]
        read_at = [snapshot.read_at for snapshot in snapshots]
        if snapshots and read_at == self._read_at and self._held == self._worker.held_groups:
            return

        self._read_at = read_at
        self._held = self._worker.held_groups.copy()
        brokers = [snapshot.entries for snapshot in snapshots]
        for key in self._reasons:
            if key in self._held:
                self._apply(key, self._held[key])
            # A process that may not read the metadata has a lease without a snapshot
            elif not snapshots and self._watchers[0].lease_end(key[0]) < time.monotonic():
                self._apply(key, self._reasons[key] if self._has_updated else UNREAD)
            else:
                found = suspensions.find_suspension(brokers, key, self._worker.groups, self._worker.paused_by(key[1]))
                self._apply(key, None if found is None else str(found))
        self._has_updated = True

    def _apply(self, key: GroupKey, reason: str | None) -> None:
        previous = self._reasons[key]
        if reason == previous:
            return

        self._reasons[key] = reason
        for health in self._worker.health_of(key):
            health.suspension = reason

        if previous is None:
            self._worker.resubscribe(key[0])
        if reason not in (None, UNREAD):
            logger.error("topic '%s', group '%s' does not consume: %s", *key, reason)
        elif reason is None and previous != UNREAD:
            logger.warning("topic '%s', group '%s' starts consuming", *key)
