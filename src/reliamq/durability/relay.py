"""Runs a relay's monitors, which detect a restored broker or database even if no worker runs (S5).

On each broker, the outbox has a checkpoint like that of a consumer group. Its name has a random number that is stored
in the database, so that the relays of one outbox share it, and other services on the same topic do not.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from math import inf

import anyio
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.brokers import Brokers
from reliamq.brokers.composite import members_of
from reliamq.durability.checkpoints import CheckpointMonitor
from reliamq.durability.checkpoints.former import compare_once
from reliamq.durability.checkpoints.monitor import BUSY_INTERVAL_SECONDS, IDLE_WRITE_SECONDS, SHUTDOWN_SECONDS
from reliamq.durability.checkpoints.outboxes import OutboxCheckpoints
from reliamq.durability.recent_losses import checkpoints_in
from reliamq.durability.reporting import DetectorFailures, LossReporters
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.polling import poll
from reliamq.runtime.tasks import background_tasks, gather_all
from reliamq.spi import KeepsCheckpoints, Message
from reliamq.stores import Databases
from reliamq.stores.history_access import unless_unusable
from reliamq.stores.lock_table.checkpoint_state import outbox_group
from reliamq.stores.lock_table.checkpoints import DatabaseCheckpoints
from reliamq.stores.lock_table.environment import DatabaseMark
from reliamq.stores.progress_table.deployment import DeploymentRows
from reliamq.telemetry.health import ComponentHealth
from reliamq.topics.groups import GroupKey

__all__ = ["RelayCheckpoints"]

MARK_TIMEOUT_SECONDS = 10.0


OUTBOXES_PER_ROUND = 5
"""Limits the load that many busy tenants cause. The others wait for a later round."""


class RelayCheckpoints:
    """Monitors the databases and the brokers of a relay. Its failures never affect sending.

    Args:
        brokers: The application's brokers.
        databases: Its databases.
        topics: Its topics, except external ones. On each broker, the checkpoint stays with the topic that has it, and
            starts with the first by name.
        reporters: Log a loss of a database.
    """

    def __init__(
        self, brokers: Brokers, databases: Databases, topics: Collection[str], reporters: LossReporters
    ) -> None:
        self._brokers = brokers
        self._databases = databases
        self._topics = sorted(topics)
        self._reporters = reporters
        self._activity = ComponentHealth("the relay")
        self._monitors: list[CheckpointMonitor] = []
        self._active_outboxes: dict[str | None, None] = {}  # the longest waiting first
        self._failures = DetectorFailures()
        self._unvisited: list[str | None] = []
        self._listed_at = -inf
        self._visit_failures = DetectorFailures(tolerated=2)  # a new tenant may not have its tables yet

    def record(self, messages: Sequence[Message]) -> None:
        """Note that the relay has sent a batch, all of which comes from one outbox."""
        self._activity.made_progress()
        if messages:
            self._active_outboxes.update(dict.fromkeys(self._databases.owners_of(messages[0])))

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Monitor during the block. After a clean exit, write final checkpoints for the next relay."""
        databases = self._databases
        settings = databases.settings
        is_durable = any(broker.capabilities.survives_restart for broker in self._brokers.backends())
        if not is_durable or not databases.has_outbox:
            yield
            return

        async with AsyncExitStack() as stack:
            stack.callback(self._reporters.flush)
            stack.callback(self._monitors.clear)

            main = None
            if settings.database is not None:
                engine = await databases.loop_engine("a checkpoint")
                main = DatabaseCheckpoints(engine, settings.tables) if databases.has_tenants else None
                await stack.enter_async_context(
                    background_tasks(self._run_monitors(engine), name="reliamq checkpoints")
                )

            outboxes = OutboxCheckpoints(partial(checkpoints_in, databases), main, self._reporters)
            advancing = poll(partial(self._run_round, outboxes), BUSY_INTERVAL_SECONDS)
            async with background_tasks(advancing, name="reliamq outbox checkpoints"):
                yield

            with anyio.move_on_after(SHUTDOWN_SECONDS):
                await gather_all(monitor.finish() for monitor in self._monitors)
                while databases.has_tenants and self._active_outboxes:
                    await self._advance(outboxes)

    async def _run_monitors(self, engine: AsyncEngine) -> None:
        tables = self._databases.settings.tables
        name, reserved = await self._wait_for_reserved(DatabaseCheckpoints(engine, tables))

        members = [(backend, member) for backend in self._brokers.backends() for member in members_of(backend)]
        work = []
        for backend, broker in members:
            own = [(topic, name) for topic in self._topics if self._brokers.backend_for(topic) is backend]
            if own and broker.capabilities.survives_restart and isinstance(broker, KeepsCheckpoints):
                group = max(own, key=lambda group: reserved.get(group, 0))
                groups = {group: self._activity}
                database = DatabaseCheckpoints(engine, tables, broker.url)
                monitor = CheckpointMonitor(broker, groups, database, groups, self._reporters.of(None))
                self._monitors.append(monitor)
                work.append(monitor.run())
                if group not in reserved:
                    work.append(self._check_former_topics(broker, database, engine, name))

        async with background_tasks(*work, name="reliamq checkpoints"):
            await anyio.sleep_forever()

    async def _wait_for_reserved(self, database: DatabaseCheckpoints) -> tuple[str, Mapping[GroupKey, int]]:
        """Return the name of the outbox's checkpoints, and those that the database has for the present topics."""
        delay = RetryDelay(first=0.5, ceiling=5.0)
        while True:
            try:
                name = outbox_group(f"{await database.outbox_id():x}")
                return name, (await database.read([(topic, name) for topic in self._topics])).reserved
            except Exception as error:
                self._failures.add(_action(None), error)
                await asyncio.sleep(IDLE_WRITE_SECONDS if database.is_permanent(error) else delay.longer())

    async def _check_former_topics(
        self, broker: KeepsCheckpoints, database: DatabaseCheckpoints, engine: AsyncEngine, name: str
    ) -> None:
        """Compare the checkpoint of a removed topic once, because its successor knows nothing of an earlier restore."""
        tables = self._databases.settings.tables
        try:
            with unless_unusable():
                former = (await DeploymentRows(engine, tables).read()).state.topics.keys() - self._topics
                await compare_once(broker, database, [(topic, name) for topic in former], self._reporters.of(None))
        except Exception as error:
            self._failures.add("compare the checkpoint of a former topic", error)

    async def _run_round(self, outboxes: OutboxCheckpoints) -> None:
        await self._advance(outboxes)
        if self._databases.has_tenants:
            await self._visit_next_tenant(outboxes)

    async def _visit_next_tenant(self, outboxes: OutboxCheckpoints) -> None:
        """Advance all tenants in turn, because a database can lose effects although its outbox sends nothing."""
        action = "list the tenants"
        try:
            if not self._unvisited and time.monotonic() >= self._listed_at + IDLE_WRITE_SECONDS:
                self._listed_at = time.monotonic()
                self._unvisited = list(await self._databases.tenant_names())
                self._visit_failures.discard(action)

            if self._unvisited:
                tenant = self._unvisited.pop()
                action = _action(tenant)
                await self._check_environment(tenant)
                await outboxes.advance(tenant)
                self._visit_failures.discard(action)
        except Exception as error:  # the next turn tries again
            self._visit_failures.add(action, error)

    async def _check_environment(self, tenant: str | None) -> None:
        """The list includes tenants that the relay has refused, whose databases it must not change."""
        async with asyncio.timeout(MARK_TIMEOUT_SECONDS):
            await DatabaseMark(await self._databases.engine(tenant), self._databases.settings).check_once()

    async def _advance(self, outboxes: OutboxCheckpoints) -> None:
        if any(monitor.is_working for monitor in self._monitors):
            self._active_outboxes.pop(None, None)

        for tenant in list(self._active_outboxes)[:OUTBOXES_PER_ROUND]:
            del self._active_outboxes[tenant]
            try:
                await outboxes.advance(tenant)
            except asyncio.CancelledError:
                self._active_outboxes[tenant] = None  # for the final round
                raise
            except Exception as error:  # the next batch from this outbox tries again
                self._failures.add(_action(tenant), error)
            else:
                self._failures.discard(_action(tenant))


def _action(tenant: str | None) -> str:
    outbox = "the outbox" if tenant is None else f"tenant '{tenant}'"
    return f"keep the checkpoints of {outbox} in the database"
