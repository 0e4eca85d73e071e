"""Keeps a worker's consumers out of the groups that were renamed or removed. Its other groups keep running."""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import partial

from reliamq.deployment.registry.extension import RegistryExtension
from reliamq.deployment.registry.watcher import Watcher
from reliamq.extensions import WorkerContext
from reliamq.group_catalog.suspensions import find_suspension
from reliamq.runtime.waits import Reason
from reliamq.topics.groups import GroupKey

__all__ = ["suspending_retired_groups"]

logger = logging.getLogger("reliamq.deployment")


@asynccontextmanager
async def suspending_retired_groups(registry: RegistryExtension, worker: WorkerContext) -> AsyncIterator[None]:
    """Update the waits of a registered worker's groups now, and after each read of the metadata during the block."""
    async with registry.use_all() as sessions:
        with ExitStack() as stack:
            for backend, session in sessions:
                topics = registry.topics_on(backend)
                groups = [key for key in worker.groups if key[0] in topics]
                for key in groups:
                    worker.update_wait(key, Reason.METADATA_UNREAD, applies=True)

                stack.enter_context(session.observed_by(partial(_update, session.watchers, worker, groups)))
            yield


def _update(watchers: Sequence[Watcher], worker: WorkerContext, groups: Collection[GroupKey]) -> None:
    """Apply the latest snapshots. The pauses are read more often, so they are about as recent."""
    brokers = [watcher.snapshot.entries for watcher in watchers if watcher.snapshot is not None]

    for key in groups:
        # A process that may not read the metadata has a lease without a snapshot
        if not brokers and watchers[0].lease_end(key[0]) < time.monotonic():
            continue

        found = find_suspension(brokers, key, worker.groups, worker.wait_detail(key, Reason.GROUP_PAUSED))
        previous = worker.wait_detail(key, Reason.GROUP_SUSPENDED)
        if found is not None and str(found) != previous:
            logger.error("topic '%s', group '%s' does not consume: %s", *key, found)
        elif found is None and previous is not None:
            logger.warning("topic '%s', group '%s' starts consuming", *key)

        worker.update_wait(key, Reason.GROUP_SUSPENDED, applies=found is not None, detail=str(found))
        worker.update_wait(key, Reason.METADATA_UNREAD, applies=False)
        if found is not None:
            for watcher in watchers:
                watcher.poll_often()
