"""Keeps a consumer in its group while it polls for messages, and acquires and releases its assigned partitions."""

from __future__ import annotations

import asyncio
import logging
import sys
import time
from functools import partial

from aiormq.exceptions import ChannelNotFoundEntity

from reliamq.parts._revocation import has_long_job
from reliamq.parts._supervisor import PartitionSupervisor
from reliamq.parts.data_loss import report_data_loss
from reliamq.parts.pause import wait_for_event
from reliamq.parts.presence import IDLE_SECONDS
from reliamq.runtime.tasks import end_tasks
from reliamq.runtime.ticks import aligned
from reliamq.spi import BrokerUnavailable, Foreign, return_topic
from reliamq_rabbitmq.catalog.declarations import Declarations
from reliamq_rabbitmq.catalog.group_declaration import declare_group
from reliamq_rabbitmq.catalog.names import members_exchange, others_exchange, partition_count_exchange
from reliamq_rabbitmq.catalog.topology import (
    NO_QUEUE,
    all_exchanges_exist,
    count_consumers,
    count_partitions,
    exchange_exists,
    is_deleted,
    open_topology,
    require_metadata_store,
)
from reliamq_rabbitmq.consuming.connections import ConnectionPool
from reliamq_rabbitmq.consuming.context import ConsumerContext
from reliamq_rabbitmq.consuming.handovers import handover_delay, leaving_delay
from reliamq_rabbitmq.consuming.ledger import LedgerWriteError
from reliamq_rabbitmq.consuming.member_list import MemberList, new_identity, open_member_list
from reliamq_rabbitmq.consuming.partition import SLOW_FACTOR, Partition
from reliamq_rabbitmq.consuming.probe import Probe
from reliamq_rabbitmq.consuming.reports import PartitionReport
from reliamq_rabbitmq.consuming.worker import Worker
from reliamq_rabbitmq.delays import DelayQueues
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import ConnectionLost
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import (
    CLIENT_ERRORS,
    describe_error,
    permission_error,
    unavailable,
)

__all__ = ["Membership"]

logger = logging.getLogger("reliamq.rabbitmq")
POLL_SECONDS = 0.2
"""How often a consumer checks whether it must leave, while it is not asked for messages or the broker is late."""
DISCOVERY_SECONDS = 0.3
"""A new worker with several groups waits this long for others that start together with it."""
MAX_DISCOVERY_SECONDS = 5.0
"""How long a joining consumer waits for slow members, while the group's first partition has an owner."""
ELECTION_SECONDS = 5.0
"""Time for a leader election. A consumer keeps stalled connections for this much longer than the request timeout."""
FROZEN_HEARTBEATS = 2
"""A process that was frozen for this many heartbeat timeouts has lost its connections, and counts as crashed. If a
handler blocked the event loop, it would do so again and stall all other handlers.
"""


class Membership(PartitionSupervisor[Partition]):
    """One consumer's membership in a group on one topic. It joins when it is polled, and leaves when it is idle.

    Attributes:
        partition_count: The group's number of partitions, or 0 until it was read.
        delay_queues: Publishes delayed retries, or None while there is no connection.
        external: The topic's format, if it is external.
        probe: Checks that the broker still serves the group.
    """

    def __init__(
        self,
        settings: RabbitmqSettings,
        topic: str,
        group: str,
        external: Foreign | None,
        worker: Worker,
        declarations: Declarations | None = None,
    ) -> None:
        super().__init__(f"group '{group}' on '{topic}'", logger, (*CLIENT_ERRORS, LedgerWriteError))
        self._settings = settings
        self._topic = topic
        self._group = group
        self.external = external
        self._declarations = declarations
        self._identity = new_identity()
        self._worker = worker
        self._needs_isolation = False
        self._wakeup = asyncio.Event()
        self.partition_count = 0
        self.delay_queues: DelayQueues | None = None
        self.probe = Probe(self.label)

    def unavailable(self, operation: str, error: BaseException) -> BrokerUnavailable:
        """Wrap a broker or network error in BrokerUnavailable, naming the operation `operation`."""
        return unavailable(self._settings, operation, error)

    def fail(self, operation: str, error: BaseException) -> None:
        """Make `receive` raise an error about the operation `operation`, instead of waiting for messages."""
        # A missing permission stops a worker that has never owned a partition
        super().fail(operation, permission_error(self._settings, str(error)) or error)

    def _wake(self) -> None:
        self._wakeup.set()

    def _describe(self, error: BaseException) -> str:
        return describe_error(error)

    def _handle_end(self, partition: Partition) -> None:
        self._wakeup.set()

    def _partition_reports(self, with_ids: bool) -> tuple[list[PartitionReport], bool]:
        """Return a report on each owned partition, and whether this consumer has used the delay queues."""
        windows = {number: partition.window for number, partition in self.partitions.items()}
        reports = [
            PartitionReport.of(number, window.entries(), with_ids=with_ids)
            for number, window in windows.items()
            if window is not None
        ]
        return reports, self.delay_queues is not None and self.delay_queues.is_declared

    # --- the group -------------------------------------------------------------------------------------------------

    async def join(self) -> None:
        """Join the group, consume the assigned partitions, and leave once this consumer is idle."""
        # A channel that waits for an unresponsive queue may hold up its whole connection
        pool = self._worker.connections
        if self._needs_isolation:
            pool = ConnectionPool(self._settings, f"consumer of {self._group}@{self._topic}")

        while True:
            expected = self.partition_count or self._settings.lanes
            async with pool.use(expected) as (pair, writer):
                count = await self._count_or_restore_partitions(pair.consuming)
                if not count:
                    raise BrokerUnavailable(self._settings.url, f"{self.label} is not declared")

                self.partition_count = count
                if count <= expected:  # otherwise it has reserved too few channels
                    context = ConsumerContext(
                        self._settings, self._topic, self._group, self._worker, pair, writer, self.external
                    )
                    await self._consume(context, count)
                    break

        self._identity = new_identity()  # it has left, and will rejoin as a new consumer
        self._needs_isolation = False

    async def _consume(self, context: ConsumerContext, count: int) -> None:
        get_rank = partial(self._worker.rank_of, self)
        async with open_member_list(
            self._identity, context, self._partition_reports, get_rank, self._wakeup
        ) as member_list:
            retry_topic = self._topic if self.external is None else return_topic(self._topic)
            self.delay_queues = DelayQueues(context.writer, self._settings, retry_topic, self._group)
            self.joined = True
            self._has_handed_over.clear()
            try:
                await self._run_until_idle(context, member_list, count)
                if not self.is_idle():
                    await self._drain(member_list)
            finally:
                self._has_handed_over.set()
                await self._leave(member_list, has_failed=isinstance(sys.exception(), CLIENT_ERRORS))

    async def _drain(self, member_list: MemberList) -> None:
        """Leave the group. Serve each partition until its next owner is ready, and its handlers have finished."""
        await asyncio.sleep(leaving_delay(member_list.size))
        await member_list.announce_leaving()
        for partition in self.partitions.values():
            if partition.window is None:
                partition.retire()
            else:
                partition.cancel_move()  # it may have a delay
                partition.move(0.0)

        while not self.is_idle():
            self._wakeup.clear()
            windows = (partition.window for partition in self.partitions.values())
            if member_list.size == 1 or all(window is None or has_long_job(window) for window in windows):
                self._has_handed_over.set()
            await wait_for_event(self._wakeup, POLL_SECONDS)

    async def _leave(self, member_list: MemberList, *, has_failed: bool) -> None:
        """Release all partitions, while their next owners get ready."""
        self._retire_partitions()

        try:
            if not has_failed:  # after a failure it reconnects, and keeps its partitions
                await member_list.announce_leaving()
        finally:
            await self._release_partitions()
            self.delay_queues = None

    async def _confirm_declared_partitions(self, connection: Connection) -> int:
        """Return the partition count that this process has declared if one lookup confirms it, or else 0."""
        topic = self._topic
        group = self._group
        if self._declarations is None or self._declarations.is_lost(topic) or self.external is not None:
            return 0
        if not (count := self._declarations.partitions_of(topic, group)):
            return 0

        self._declarations.note_partitions(topic, count)
        exchanges = (
            members_exchange(topic, group),
            partition_count_exchange(topic, group, count),
            others_exchange(topic, group),
        )
        return count if await all_exchanges_exist(connection, self._settings, exchanges) else 0

    async def _count_or_restore_partitions(self, connection: Connection) -> int:
        """Return the group's partition count. If this process declared it and it is gone, declare it again first."""
        settings = self._settings
        topic = self._topic
        group = self._group
        count = await self._confirm_declared_partitions(connection)
        if count:
            return count

        if await is_deleted(connection, settings, topic, group):
            detail = f"{self.label} was deleted; stop this worker, or restart it to declare the group again"
            raise BrokerUnavailable(settings.url, detail)

        count = await count_partitions(connection, settings, topic, group)
        if self._declarations is None or not self._declarations.has_group(topic, group):
            return count

        self._declarations.note_partitions(topic, count)
        is_complete = count > 0 and not self._declarations.is_lost(topic)
        if is_complete and self.external is None:  # this exchange is declared last
            is_complete = await exchange_exists(connection, settings, others_exchange(topic, group))
        if is_complete:
            return count

        await require_metadata_store(connection, settings)
        await self._declarations.restore(topic, f"group '{group}'")
        return await count_partitions(connection, settings, topic, group)

    async def _run_until_idle(self, context: ConsumerContext, member_list: MemberList, count: int) -> None:
        heartbeats = asyncio.create_task(member_list.run(), name=f"heartbeats of {self.label}")
        probing = asyncio.create_task(self.probe.run(context, self.partitions.keys()), name=f"probe of {self.label}")
        heartbeats.add_done_callback(lambda _: self._wakeup.set())
        self._wakeup.set()
        try:
            await self._discover_members(context, member_list)

            while not self.is_idle() and not self._is_draining:
                if self._wakeup.is_set():
                    self._wakeup.clear()
                    self._rebalance(context, member_list, count)
                await self._wait_for_change(member_list)
                if probing.done():
                    probing.result()
                if heartbeats.done():
                    heartbeats.result()
                    raise ConnectionLost("group heartbeats stopped")
                await self._leave_if_stalled(context, member_list)
        finally:
            # If the node has served another group long after a probe failed, the fault lies with this group's queues
            if time.monotonic() - context.pair.served_at < self.probe.failing_seconds - 2 * ELECTION_SECONDS:
                self._needs_isolation = True
            await end_tasks({heartbeats, probing})

    async def _discover_members(self, context: ConsumerContext, member_list: MemberList) -> None:
        """Wait for the other members, because each needless claim of a partition is several writes on the broker."""
        if not self._has_worked and self._worker.rank_of(self):
            await asyncio.sleep(DISCOVERY_SECONDS)
        if member_list.heard_all.is_set():
            return

        waits = {
            asyncio.create_task(member_list.heard_all.wait()),
            asyncio.create_task(self._wait_until_unowned(context)),
        }
        try:
            await asyncio.wait(waits, timeout=MAX_DISCOVERY_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await end_tasks(waits)

    async def _wait_until_unowned(self, context: ConsumerContext) -> None:
        """Return once the group's first partition is not known to have an owner."""
        try:
            while await count_consumers(context.connection, self._settings, context.ledger(0)):  # noqa: ASYNC110
                await asyncio.sleep(DISCOVERY_SECONDS)
        except CLIENT_ERRORS as error:  # the partition's next owner reports a lasting failure
            logger.debug("%s: cannot look up the owner of its first partition: %r", self.label, error)

    async def _leave_if_stalled(self, context: ConsumerContext, member_list: MemberList) -> None:
        """Raise ConnectionLost if the broker has stopped serving this group, unless it is only slow or frozen."""
        stalled_seconds = max(member_list.silent_seconds, self.probe.failing_seconds)
        if not stalled_seconds:
            return

        pair = context.pair
        now = time.monotonic()
        limit = self._settings.request_timeout_seconds + ELECTION_SECONDS
        unserved_seconds = max(
            min(member_list.silent_seconds, now - pair.heartbeats.echoed_at),
            min(self.probe.failing_seconds, now - pair.answered_at),
        )
        if pair.is_stalled(unserved_seconds, limit):
            self.joined = False
            await pair.abandon()  # closing them first spares each partition and each channel its own timeout
            raise ConnectionLost(f"the broker's node has not served the group for {limit:g} s; trying another node")

        is_overtaken = pair.served_at > now - stalled_seconds + limit
        if is_overtaken or stalled_seconds > SLOW_FACTOR * self._settings.request_timeout_seconds:
            self.joined = False
            raise ConnectionLost(f"the group's queues have not responded for {stalled_seconds:.0f} s")

    def _rebalance(self, context: ConsumerContext, member_list: MemberList, count: int) -> None:
        """Start acquiring newly assigned partitions and releasing revoked ones, out of the group's `count`."""
        assigned = member_list.partitions(count)
        owned = {number for number, partition in self.partitions.items() if partition.window is not None}
        for number in owned & assigned:
            self.partitions[number].cancel_move()
        for number in owned - assigned:
            self.partitions[number].move(handover_delay(member_list.size))

        create = partial(Partition, context, member=self._identity.id, presence=self)
        self._assign(assigned | owned, create, partial(self._hold, context, count))

    async def _wait_for_change(self, member_list: MemberList) -> None:
        """Wait briefly, or until this consumer's assignment may have changed."""
        seconds = POLL_SECONDS
        if self._busy and not member_list.silent_seconds and self.probe.is_passing:
            seconds = min(IDLE_SECONDS, self._settings.heartbeat_seconds / 5)  # a long wait must mean a frozen process

        started_at = time.monotonic()
        await wait_for_event(self._wakeup, aligned(seconds))
        if time.monotonic() - started_at > FROZEN_HEARTBEATS * self._settings.heartbeat_seconds:
            self._identity = new_identity()  # so that the attempts that it had begun count as crashes

    # --- one partition ---------------------------------------------------------------------------------------------

    async def _hold(self, context: ConsumerContext, count: int, partition: Partition) -> None:
        was_open = context.pair.is_open
        try:
            await self._hold_or_restore(context, partition, count)
        except (*CLIENT_ERRORS, LedgerWriteError):
            # The broker closes the whole connection if it cannot add a consumer to a queue
            reason = context.connection.close_reason
            if reason.startswith("INTERNAL_ERROR") and not partition.has_consumed and was_open:
                self._needs_isolation = True
            raise

    async def _hold_or_restore(self, context: ConsumerContext, partition: Partition, count: int) -> None:
        try:
            await partition.hold()
        except ChannelNotFoundEntity as error:
            if NO_QUEUE not in str(error):
                raise  # the queue exists but does not respond, so nothing is known to be lost
            if (
                self.external is not None
                and self.external.queue is not None
                and f"'{self.external.queue}'" in str(error)
            ):
                raise  # only its owner may declare an external queue

            await require_metadata_store(context.connection, self._settings)
            report_data_loss(logger, self.label, f"{partition} or its ledger is gone; declaring it again ({error})")
            connection = context.pair.publishing  # taking the topic's lock publishes
            if self.external is None:
                await declare_group(connection, self._settings, self._topic, self._group, count)
            else:
                async with open_topology(connection, self._settings) as topology:
                    await topology.declare_external_group(self._topic, self._group, self.external)
