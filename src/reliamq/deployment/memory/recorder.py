"""Keeps the memory of a running application current. Only a broker's errors during a declaration are raised."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import anyio

from reliamq.deployment.memory import changes
from reliamq.deployment.memory.layout import Layout, Site
from reliamq.deployment.memory.observation import Observation, observe
from reliamq.deployment.memory.records import GroupKey, Lineup, Memory
from reliamq.deployment.memory.restoring import describe_groups, find_retired, restore_groups
from reliamq.runtime.errors import summarize_error
from reliamq.spi import Backend, BrokerUnavailable, ConfigurationError

if TYPE_CHECKING:  # it loads SQLAlchemy
    from reliamq.deployment.memory.storage import MemoryStore

__all__ = ["Recorder"]

logger = logging.getLogger("reliamq.deployment")

DATABASE_TIMEOUT_SECONDS = 5.0
PREVIOUS_BROKER_SECONDS = 5.0


@dataclass(frozen=True, slots=True, eq=False)
class _Visit:
    """What a site was found to have, until that is stored."""

    site: Site
    observations: Sequence[Observation]
    deleted: Collection[GroupKey]
    retired: Collection[GroupKey]


class Recorder:
    """Compares the brokers with the memory, declares what they lack, and stores what they have.

    Attributes:
        layout: The application.
        memory: The result of the last successful read or write.
        identities: The identity of each broker at its last visit, by URL.
        restorations: How often it has declared remembered groups.
    """

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.memory = Memory()
        self.identities: dict[str, str] = {}
        self.restorations = 0
        self._visits: dict[str | None, _Visit] = {}
        self._lineup: Lineup | None = None
        self._running: set[GroupKey] = set()
        self._refused: set[GroupKey] = set()
        self._is_failing = False

    def add_worker(self, groups: Collection[GroupKey]) -> None:
        """Include a worker in the next `store`."""
        self._lineup = self.layout.lineup()
        self._running.update(groups)

    async def load(self) -> None:
        """Read the memory. After a failure, the previous one stays."""
        async with self._open_store() as store:
            self.memory = await store.read()

    async def visit(self, site: Site) -> bool:
        """Declare the remembered groups that a site lacks. Call `load` before, and `store` afterwards.

        Returns:
            Whether all its brokers have responded.

        Raises:
            BrokerUnavailable: Its only broker lacks groups, and has not confirmed their declaration.
        """
        memory = self.memory
        former_topics = [
            name
            for name, topic in memory.topics.items()
            if name not in self.layout.specs and topic.broker_name == site.name and not topic.is_external
        ]
        topics = [spec.name for spec in site.specs if spec.foreign is None]
        topics += [name for name in former_topics if memory.topics[name].groups and name not in topics]

        current, *previous = site.members
        found = await asyncio.gather(observe(current, topics), *(_observe_briefly(old, topics) for old in previous))
        observations = [changes.recognize(memory, seen) for seen in found if seen is not None]
        is_complete = len(observations) == len(site.members)

        deleted = changes.find_deleted(memory, observations)
        retired: set[GroupKey] = set()
        for index, seen in enumerate(observations):
            lacking = changes.find_lacking(memory, site, seen) - deleted
            retired |= await find_retired(memory, seen, deleted | lacking) - self.layout.declared
            if lacking := lacking - retired:
                observations[index] = await self._restore(site, seen, lacking)
            self.identities[seen.url] = seen.identity

        # The other broker of a migration may still have a group
        self._visits[site.name] = _Visit(site, observations, deleted if is_complete else (), retired)
        return is_complete

    async def _restore(self, site: Site, seen: Observation, groups: set[GroupKey]) -> Observation:
        try:
            seen = await restore_groups(seen, site.specs, groups)
            self.restorations += 1
        except BrokerUnavailable:
            if len(site.members) == 1:
                raise
        except ConfigurationError as error:
            if not groups <= self._refused:
                self._refused |= groups
                logger.error(
                    "%s is new or was wiped, and lacks groups that cannot be declared: %s. They may miss messages "
                    "until their own services start: %s",
                    seen.url,
                    describe_groups(groups),
                    summarize_error(error),
                )
        return seen

    async def store(self, further_change: Callable[[Memory], object] | None = None) -> None:
        """Store the visits and the workers. This writes only if something has changed."""
        visits = list(self._visits.values())
        retired = [group for visit in visits for group in visit.retired]
        lineup = self._lineup
        now = time.time()

        def change(memory: Memory) -> None:
            for visit in visits:
                changes.record_site(memory, visit.site, visit.observations, now)
                changes.record_deleted(memory, visit.deleted, now)
            changes.drop_groups(memory, retired)
            changes.record_workers(memory, lineup, self._running)
            if further_change is not None:
                further_change(memory)

        async with self._open_store() as store:
            if retired:
                await store.retire(retired)
            self.memory = await store.update(change)

            # Neither may be stored twice, because that could undo the newer change of another process
            self._visits = {name: visit for name, visit in self._visits.items() if visit not in visits}
            if self._lineup is lineup:
                self._lineup = None

    def with_remembered_topics(self, site: Site) -> Site:
        """Return a site for a relay that declares no topics, and sends whatever the outbox has."""
        return replace(site, specs=changes.remembered_specs(self.memory, site, self.layout.app.get_settings()))

    @asynccontextmanager
    async def _open_store(self) -> AsyncIterator[MemoryStore]:
        """Yield the store, and log an error of the block instead of raising it."""
        from reliamq.deployment.memory.storage import MemoryStore

        async with self.layout.app.create_databases() as databases:
            try:
                async with asyncio.timeout(DATABASE_TIMEOUT_SECONDS):
                    yield MemoryStore(databases)
            except Exception as error:  # the workers and the relay report an outage of the database themselves
                level = logging.DEBUG if self._is_failing else logging.INFO
                logger.log(level, "cannot use the record of earlier deployments: %s", summarize_error(error))
                self._is_failing = True
            else:
                self._is_failing = False


async def _observe_briefly(backend: Backend, topics: Sequence[str]) -> Observation | None:
    """Observe the previous broker of a migration, which may have been shut down."""
    with anyio.move_on_after(PREVIOUS_BROKER_SECONDS):
        return await observe(backend, topics)
    return None
