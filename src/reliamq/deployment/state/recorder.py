"""Keeps the deployment state current. Only a broker's errors during a declaration are raised."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import anyio

from reliamq.deployment.state import changes
from reliamq.deployment.state.layout import ConfiguredBroker, Layout
from reliamq.deployment.state.restoring import describe_groups, restore_groups
from reliamq.group_catalog.observation import Observation, observe
from reliamq.group_catalog.queries import find_deleted, find_lacking, find_retired
from reliamq.runtime.client_cache import active_cache
from reliamq.runtime.errors import summarize_error
from reliamq.spi import Backend, BrokerUnavailable, ConfigurationError
from reliamq.stores.progress_table.deployment_state import AppRecord, DeploymentState
from reliamq.topics.groups import GroupKey

if TYPE_CHECKING:  # it loads SQLAlchemy
    from reliamq.group_catalog.storage import DeploymentStore

__all__ = ["Recorder"]

logger = logging.getLogger("reliamq.deployment")

DATABASE_TIMEOUT_SECONDS = 20.0
PREVIOUS_BROKER_SECONDS = 5.0


@dataclass(frozen=True, slots=True, eq=False)
class _SyncResult:
    """The result of `Recorder.sync_broker`, which is kept until it is stored."""

    broker: ConfiguredBroker
    observations: Sequence[Observation]
    deleted: Collection[GroupKey]
    retired: Collection[GroupKey]


class Recorder:
    """Compares the brokers with the deployment state, declares what they lack, and stores what they have.

    Attributes:
        layout: The application.
        state: The result of the last successful read or write.
        identities: The identity of each broker when it was last synchronized, by URL.
        restorations: How often it has declared remembered groups.
        database_error: The error of the last read or write, or None.
    """

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.state = DeploymentState()
        self.identities: dict[str, str] = {}
        self.restorations = 0
        self.database_error: Exception | None = None
        self._unstored: dict[str | None, _SyncResult] = {}
        self._app_record: AppRecord | None = None
        self._running: set[GroupKey] = set()
        self._refused: set[GroupKey] = set()

    def add_worker(self, groups: Collection[GroupKey]) -> None:
        """Include a worker in the next `store`."""
        self._app_record = self.layout.to_record()
        self._running.update(groups)

    async def load(self) -> None:
        """Read the deployment state. After a failure, the previous one stays."""
        async with self._open_store() as store:
            self.state = await store.read()

    async def sync_broker(self, broker: ConfiguredBroker) -> bool:
        """Declare the remembered groups that a broker lacks. Call `load` before, and `store` afterwards.

        Returns:
            Whether all its members have responded.

        Raises:
            BrokerUnavailable: Its only member lacks groups, and has not confirmed their declaration.
        """
        state = self.state
        former_topics = [
            name
            for name, topic in state.topics.items()
            if name not in self.layout.specs and topic.broker_name == broker.name and not topic.is_external
        ]
        topics = [spec.name for spec in broker.specs if spec.foreign is None]
        topics += [name for name in former_topics if state.topics[name].groups and name not in topics]

        observations = await _observe_members(state, broker, topics)
        if (cache := active_cache()) is not None and self._may_be_replaced(state, observations):
            # The groups and the identity may have come over different connections, one of them to the former server
            cache.clear()
            observations = await _observe_members(state, broker, topics)
        is_complete = len(observations) == len(broker.members)

        deleted = find_deleted(state, observations)
        retired: set[GroupKey] = set()
        for index, seen in enumerate(observations):
            lacking = find_lacking(state, broker.specs, seen) - deleted
            retired |= await find_retired(state, seen, deleted | lacking) - self.layout.declared
            if lacking := lacking - retired:
                observations[index] = await self._restore(broker, seen, lacking)
            self.identities[seen.url] = seen.identity

        # The other broker of a migration may still have a group
        self._unstored[broker.name] = _SyncResult(broker, observations, deleted if is_complete else (), retired)
        return is_complete

    def _may_be_replaced(self, state: DeploymentState, observations: Sequence[Observation]) -> bool:
        """Return whether a broker has a new identity, or has lost a group since the last round."""
        if any(seen.identity != self.identities.get(seen.url, seen.identity) for seen in observations):
            return True

        deleted = [state.find_group(*key) for key in find_deleted(state, observations)]
        return any(group is not None and group.brokers for group in deleted)

    async def _restore(self, broker: ConfiguredBroker, seen: Observation, groups: set[GroupKey]) -> Observation:
        try:
            seen = await restore_groups(seen, broker.specs, groups)
            self.restorations += 1
        except BrokerUnavailable:
            if len(broker.members) == 1:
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

    async def store(self, further_change: Callable[[DeploymentState], object] | None = None) -> None:
        """Store the results of `sync_broker` and the workers. This writes only if something has changed."""
        results = list(self._unstored.values())
        retired = [group for result in results for group in result.retired]
        app_record = self._app_record
        now = time.time()

        def change(state: DeploymentState) -> None:
            for result in results:
                changes.record_broker(state, result.broker, result.observations, now)
                changes.record_deleted(state, result.deleted, now)
            changes.drop_groups(state, retired)
            changes.record_workers(state, app_record, self._running)
            if further_change is not None:
                further_change(state)

        async with self._open_store() as store:
            if await self._is_stray(results):
                return
            if retired:
                await store.retire(retired)
            self.state = await store.update(change)

            # Neither may be stored twice, because that could undo the newer change of another process
            self._unstored = {name: result for name, result in self._unstored.items() if result not in results}
            if self._app_record is app_record:
                self._app_record = None

    async def _is_stray(self, results: Sequence[_SyncResult]) -> bool:
        """Return whether this process's broker is unrelated to production's, which would report it as a former one."""
        from reliamq.deployment.relays.queries import has_unrelated_relays

        known = {identity for topic in self.state.topics.values() for identity in topic.brokers}
        if not known or all(seen.identity in known for result in results for seen in result.observations):
            return False

        async with self.layout.app.maintenance.databases() as databases:
            return await has_unrelated_relays(self.layout.app, databases)

    def with_remembered_topics(self, broker: ConfiguredBroker) -> ConfiguredBroker:
        """Return a broker for a relay that declares no topics, and sends whatever the outbox has."""
        return replace(broker, specs=changes.remembered_specs(self.state, broker, self.layout.app.get_settings()))

    @asynccontextmanager
    async def _open_store(self) -> AsyncIterator[DeploymentStore]:
        """Yield the store, and keep an error of the block in `database_error` instead of raising it."""
        from reliamq.group_catalog.storage import DeploymentStore

        async with self.layout.app.maintenance.databases() as databases:
            try:
                async with asyncio.timeout(DATABASE_TIMEOUT_SECONDS):
                    yield DeploymentStore(databases)
            except Exception as error:  # the job reports it, and tries again
                if self.database_error is None:
                    logger.info("cannot use the record of earlier deployments: %s", summarize_error(error))
                self.database_error = error
            else:
                self.database_error = None


async def _observe_members(
    state: DeploymentState, broker: ConfiguredBroker, topics: Sequence[str]
) -> list[Observation]:
    """Observe the members of a broker that respond."""
    current, *previous = broker.members
    found = await asyncio.gather(observe(current, topics), *(_observe_briefly(old, topics) for old in previous))
    return [changes.recognize(state, seen) for seen in found if seen is not None]


async def _observe_briefly(backend: Backend, topics: Sequence[str]) -> Observation | None:
    """Observe the previous broker of a migration, which may have been shut down."""
    with anyio.move_on_after(PREVIOUS_BROKER_SECONDS):
        return await observe(backend, topics)
    return None
