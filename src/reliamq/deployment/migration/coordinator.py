"""Advances a migration in the background of a worker or a relay."""

from __future__ import annotations

import asyncio
import logging
import math
import time
import uuid
from collections.abc import Collection, Mapping
from dataclasses import replace
from hashlib import blake2b
from typing import cast

import anyio

from reliamq.brokers.routes import Broker
from reliamq.deployment.migration.cutover import Cutover
from reliamq.deployment.migration.leftovers import describe_pending, move_dead_letters
from reliamq.deployment.migration.readiness import Readiness
from reliamq.deployment.migration.routing import assign_active_broker, find_active_broker
from reliamq.deployment.registry.entries import Leader, Phase
from reliamq.deployment.registry.sessions import Session
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.polling import poll
from reliamq.runtime.tasks import background_tasks, end_tasks
from reliamq.spi import GroupListing, GroupSpec, ListsGroups, NotPermitted, ReliamqError, TopicSpec

__all__ = ["Coordinator"]

logger = logging.getLogger("reliamq.deployment")

ROUND_SECONDS = 2.0
RETRY_SECONDS = 5.0
"""The pause between two attempts to move a topic."""
DRAINED_SECONDS = 60.0
"""A drained topic is still checked this often, for the messages of a process that runs an older version."""
LEADER_RENEWAL_SECONDS = 4.0
LEADER_SECONDS = 12.0
RESIGNATION_SECONDS = 60.0
LAST_REQUEST_SECONDS = 1.0


class Coordinator:
    """Moves the topics of one process. Of the processes with the same topics, only a leader does the work.

    Args:
        session: The metadata of both brokers.
        new_broker: The broker in the setting `broker`.
        specs: The application's topics on it, by name.
    """

    def __init__(self, session: Session, new_broker: Broker, specs: Mapping[str, TopicSpec]) -> None:
        self._target = session.watchers[0]
        self._source = session.watchers[1]
        self._usage = session.usage
        self._specs = specs
        self._cutover = Cutover(self._target, self._source, new_broker)
        self._leader = Leader(uuid.uuid4().hex)
        self._is_leader = False
        self._attempts: dict[str, asyncio.Task[None]] = {}
        self._drained_at = -math.inf
        self._resigned_until = -math.inf
        self._failure_log = OutageLog(logger)

    async def run(self) -> None:
        """Coordinate until cancelled. Errors are logged."""
        try:
            async with background_tasks(poll(self._finish_moved_topics, RETRY_SECONDS, self._report)):
                await poll(self._start_cutovers, ROUND_SECONDS, self._report)
        finally:
            with anyio.CancelScope(shield=True):
                await end_tasks(self._attempts.values())
                await self._resign()

    async def _resign(self) -> None:
        """Let another process lead at once. If one does already, it only has to be elected again."""
        if self._is_leader:
            with anyio.move_on_after(LAST_REQUEST_SECONDS):
                try:
                    await self._target.delete(Leader.name_for(self._leader_key()))
                except ReliamqError as error:  # the entry expires
                    logger.debug("cannot resign as the leader of the migration: %s", summarize_error(error))

    def _leader_key(self) -> str:
        return blake2b("\n".join(sorted(self._usage.topics)).encode(), digest_size=12).hexdigest()

    def _report(self, error: Exception) -> None:
        if isinstance(error, NotPermitted):  # another process may have more permissions
            self._resigned_until = time.monotonic() + RESIGNATION_SECONDS

        self._failure_log.warning(
            "the broker migration is waiting: %s", summarize_error(error), key=type(error).__name__
        )

    async def _start_cutovers(self) -> None:
        target = self._target
        source = self._source
        can_lead = not (target.error or source.error) and time.monotonic() >= self._resigned_until
        self._is_leader = can_lead and await self._lead()
        if not self._is_leader:
            return

        readiness = Readiness(await target.refresh(), await source.refresh(), target.identity)
        for topic in sorted(self._usage.topics):
            await assign_active_broker(target, source, topic)

            route = source.route_of(topic)
            is_idle = route is not None and route.phase == Phase.OPEN and topic not in self._attempts
            if is_idle and not readiness.of_services(topic):
                self._attempts[topic] = asyncio.create_task(self._attempt(topic), name="reliamq cutover")

    async def _attempt(self, topic: str) -> None:
        try:
            await self._cutover.attempt(topic)
        except Exception as error:  # the next attempt starts from the stored route
            self._report(error)

        await asyncio.sleep(RETRY_SECONDS)
        del self._attempts[topic]

    async def _lead(self) -> bool:
        """Become or stay the leader, unless another process is, and return whether this one is."""
        target = self._target
        key = self._leader_key()
        snapshot = target.snapshot
        if snapshot is None or self._is_leader:
            snapshot = await target.refresh()

        entry = snapshot.leaders.get(key)
        if entry is not None:
            is_own = entry.value == self._leader
            if snapshot.age_of(entry) < (LEADER_RENEWAL_SECONDS if is_own else LEADER_SECONDS):
                return is_own
        return await target.write(Leader.name_for(key), self._leader, 0 if entry is None else entry.revision)

    # --- after the cutover -----------------------------------------------------------------------------------------

    async def _finish_moved_topics(self) -> float | None:
        """Move the dead letters of the topics that have switched, and record when nothing else is left of them."""
        if not self._is_leader:
            return ROUND_SECONDS

        watchers = [self._target, self._source]
        moved = [topic for topic in sorted(self._usage.topics) if find_active_broker(watchers, topic) is self._target]
        if time.monotonic() < self._drained_at + DRAINED_SECONDS:
            moved = [topic for topic in moved if not self._is_drained(topic)]
        else:
            self._drained_at = time.monotonic()
        if not moved:
            return ROUND_SECONDS

        source = self._source.backend
        listings = await cast("ListsGroups", source).list_groups(moved)
        await self._declare_missing_groups({topic: listings[topic] for topic in moved if not self._is_drained(topic)})

        # In this order, because a pending message may become a dead letter
        pending = await describe_pending(source, listings)
        with_dead_letters = await move_dead_letters(source, self._target.backend, moved)

        for topic in moved:
            if not pending[topic] and topic not in with_dead_letters:
                await self._mark_drained(topic)
        return ROUND_SECONDS if with_dead_letters else None

    async def _declare_missing_groups(self, listings: Mapping[str, GroupListing]) -> None:
        """Declare the groups that are only on the previous broker, as after a change of `broker` alone."""
        target = self._target.backend
        declared = await cast("ListsGroups", target).list_groups(list(listings)) if listings else {}
        specs = [
            replace(self._specs[topic], groups=_group_specs(missing))
            for topic, listing in listings.items()
            if topic in self._specs and (missing := listing.names - declared[topic].names)
        ]
        if specs:
            async with target.storage() as storage:
                await storage.declare(specs)

    def _is_drained(self, topic: str) -> bool:
        route = self._target.route_of(topic)
        return route is not None and self._source.identity in route.drained

    async def _mark_drained(self, topic: str) -> None:
        entry = (await self._target.refresh()).routes.get(topic)
        closed = (await self._source.refresh()).route_of(topic)
        if entry is None or closed is None or self._is_drained(topic):
            return

        route = entry.value
        if route.phase == Phase.OPEN and closed.phase == Phase.CLOSED:
            drained = replace(route, drained=(*route.drained, self._source.identity))
            if await self._target.write_route(topic, drained, entry.revision):
                logger.info("nothing of topic '%s' is left on %s", topic, self._source.backend.url)


def _group_specs(names: Collection[str]) -> tuple[GroupSpec, ...]:
    return tuple(GroupSpec(name) for name in sorted(names))
