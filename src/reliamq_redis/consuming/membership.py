"""A consumer's membership in a group on one topic: heartbeats and partition assignment.

There is no coordinator. Each heartbeat returns the list of live consumers, from which every consumer computes its own
partitions. While their lists differ, two consumers may compete for a partition. That is safe, because only one of them
holds its lease.

A consumer serves a partition that is to move for one more heartbeat interval. By then, the next owner has seen the
change too, and is waiting for the lease.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from contextlib import suppress
from functools import partial
from typing import Any

from reliamq.parts._revocation import cancel_revocation
from reliamq.parts._supervisor import PartitionSupervisor
from reliamq.parts.data_loss import report_data_loss
from reliamq.parts.presence import HANDOVER_SECONDS
from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.ticks import EARLY_SECONDS, TICK_SECONDS, seconds_until_turn
from reliamq.spi import BrokerUnavailable, Foreign
from reliamq_redis.catalog.groups import is_deleted
from reliamq_redis.catalog.names import PartitionKeys, TopicKeys
from reliamq_redis.catalog.topics import (
    Declaration,
    TopicConfig,
    declare_topic,
    parse_declaration,
    read_topic,
    restore_topic,
)
from reliamq_redis.consuming.assignment import assigned_partitions
from reliamq_redis.consuming.lease import PartitionLease, PartitionLost
from reliamq_redis.consuming.partition import REQUEST_FAILED, PartitionState, StreamPartition
from reliamq_redis.consuming.resources import ConsumerClient, SharedResources
from reliamq_redis.scripts import script
from reliamq_redis.settings import RedisSettings
from reliamq_redis.storage.retention import Trimmer
from reliamq_redis.wire.errors import CLIENT_ERRORS, error_text, explain_error
from reliamq_redis.wire.servers import Servers, unavailable

__all__ = ["Membership"]

logger = logging.getLogger("reliamq.redis")

JOIN = script("join")
HEARTBEAT_SECONDS = TICK_SECONDS
MEMBERS_PER_HEARTBEAT = 10
"""In larger groups the heartbeat interval grows proportionally, to limit the load on the server."""
HEARTBEAT_RETRY_SECONDS = 0.3
HANDOVER_SPREAD_SECONDS = 0.5
"""The subscriptions of a stopping worker release their partitions at different times, so that each release is quick."""
IDLE_CHECK_SECONDS = 0.1
STALL_FRACTION = 2 / 3
"""If a tick is late by this fraction of a lease, the lease may be lost, because renewal is due after one third."""
MIN_LEASE_SECONDS = 3.0
"""A shorter lease would expire during a brief load spike."""


class Membership(PartitionSupervisor[StreamPartition]):
    """Acquires and releases the partitions of one consumer."""

    external: Foreign | None = None

    def __init__(self, settings: RedisSettings, shared: SharedResources, topic: str, group: str, lease: float) -> None:
        super().__init__(f"group '{group}' on '{topic}'", logger, CLIENT_ERRORS)
        self._settings = settings
        self._shared = shared
        self._topic = topic
        self._keys = TopicKeys(topic)
        self._group = group
        self._lease = min(max(lease, MIN_LEASE_SECONDS), max(settings.member_timeout_seconds, 1.0))
        self._member = ""  # chosen on joining, when the worker's other subscriptions are known
        self._assigned = frozenset[int]()
        self._assigned_for: tuple[str, frozenset[bytes], int] | None = None
        self._has_peers = False
        self._alarm: asyncio.Future[bool] | None = None
        self._states: dict[int, PartitionState] = {}
        self._config: TopicConfig | None = None
        self._intact_declaration: Declaration | None = None
        self._trimmer: Trimmer | None = None
        self._groups: frozenset[str] = frozenset()
        self._interval = HEARTBEAT_SECONDS

        # An outage affects all partitions at once, so each kind of warning is rate-limited for the whole group.
        self._retry_log = OutageLog(logger)
        self._lease_log = OutageLog(logger)

    def unavailable(self, what: str, error: BaseException) -> BrokerUnavailable:
        """See `reliamq.parts.presence.Presence.unavailable`."""
        return unavailable(self._settings, what, error)

    # --- membership ------------------------------------------------------------------------------------------------

    async def join(self) -> None:
        """Join the group and consume the assigned partitions until the subscription is idle."""
        async with self._shared.client.use() as client:
            partition_count = await self._prepare(client.servers)
            self._member = self._member or self._shared.names.new_name(self._topic, self._group)
            self._has_handed_over.clear()
            try:
                await self._run(client, partition_count)
            except TimeoutError as error:  # its message is empty, which is useless in the log
                raise self.unavailable(self.label, error) from error
            finally:
                self._has_handed_over.set()
                await self._leave(client.servers)

    async def _prepare(self, servers: Servers) -> int:
        """Prepare to join, and return the topic's partition count."""
        config = await self._check_declaration(servers, await read_topic(servers, self._topic))
        self._trimmer = Trimmer(servers, self._settings, self._topic, config)
        return config.partition_count

    async def _check_declaration(self, servers: Servers, declaration: Declaration) -> TopicConfig:
        """Return the topic's configuration. Declare the topic or this group again if it is gone since the last call."""
        if declaration == self._intact_declaration and self._config is not None:
            return self._config

        try:
            config, registered = parse_declaration(declaration)
        except (ValueError, KeyError) as error:
            raise self.unavailable(f"reading the configuration of topic '{self._topic}'", error) from error

        is_intact = config is not None and self._group in registered
        if config is None and self._config is not None:
            report_data_loss(logger, f"topic '{self._topic}'", "the topic is gone; declaring it again")
            registered = self._groups | {self._group}
            config = await restore_topic(servers, self._topic, self._config, registered)
        if config is None:
            raise BrokerUnavailable(self._settings.url, f"{self.label} is not declared")

        if self._group in self._groups - registered:
            if await is_deleted(servers, PartitionKeys(self._topic, 0, self._group)):
                detail = f"{self.label} was deleted; stop this worker, or restart it to declare the group again"
                raise BrokerUnavailable(self._settings.url, detail)

            # The server was restored to a time before the group existed
            await declare_topic(servers, self._topic, config, [self._group])
            registered |= {self._group}

        self._config = config
        self._groups = registered
        self._intact_declaration = declaration if is_intact else None
        return config

    async def _run(self, client: ConsumerClient, partition_count: int) -> None:
        """Send heartbeats and rebalance partitions until the subscription is idle.

        Raises the errors of `Servers.call` if the server is unavailable for longer than a lease.
        """
        last_heartbeat = time.monotonic()
        while not self.is_idle():
            if self._is_draining:
                await self._drain(client.servers)
                return

            began = time.monotonic()
            try:
                members = await self._heartbeat(client.servers)
                last_heartbeat = began
                self.joined = True
            except (*CLIENT_ERRORS, BrokerUnavailable) as error:
                if began - last_heartbeat >= self._lease:
                    raise
                self._retry_log.warning(REQUEST_FAILED, self.label, explain_error(self._settings, error))
                await self._sleep(HEARTBEAT_RETRY_SECONDS)
                continue

            partition_count = self._current_partition_count(partition_count)
            self._rebalance(client, members, partition_count)

            self._interval = HEARTBEAT_SECONDS * max(1.0, len(members) / MEMBERS_PER_HEARTBEAT)
            if self._trimmer is not None and self._trimmer.is_due:
                await self._trim(self._trimmer)

            if not self._is_draining:
                await self._sleep(seconds_until_turn(self.label, self._interval))

    async def _drain(self, servers: Servers) -> None:
        """Leave the group, and keep the lease of each partition until its handlers have finished."""
        await self._remove_member(servers)
        if self._has_peers and self._served():
            spread = random.uniform(0, HANDOVER_SPREAD_SECONDS)  # noqa: S311  # not for security
            await self._sleep(min(self._interval + spread, HANDOVER_SECONDS))

        self._retire_partitions()
        self._has_handed_over.set()
        while not self.is_idle():
            await self._sleep(self._interval)

    def _rebalance(self, client: ConsumerClient, members: frozenset[bytes], partition_count: int) -> None:
        moving = frozenset[int]()
        if self._assigned_for != (self._member, members, partition_count):
            moving = self._served()
            self._assigned = assigned_partitions(self._member, [name.decode() for name in members], partition_count)
            self._assigned_for = self._member, members, partition_count
            for number in self._assigned & self.partitions.keys():
                if (window := self.partitions[number].window) is not None:
                    cancel_revocation(window)
                    self.changed.set()

        self._has_peers = len(members) > 1
        self._assign(self._assigned | moving, partial(self._new_partition, client), self._hold)

    def _served(self) -> frozenset[int]:
        return frozenset(number for number, partition in self.partitions.items() if partition.window is not None)

    def _current_partition_count(self, previous: int) -> int:
        """Return the number of partitions as of the last heartbeat. Raises `BrokerUnavailable` if it has fallen."""
        count = previous if self._config is None else self._config.partition_count
        if count < previous:
            detail = f"topic '{self._topic}' was declared again with {count} partitions, not {previous}"
            raise BrokerUnavailable(self._settings.url, detail)  # rejoining assigns the new partitions
        return count

    async def _trim(self, trimmer: Trimmer) -> None:
        try:
            await trimmer.run(sorted(self._served()), self._groups)
        except (*CLIENT_ERRORS, BrokerUnavailable) as error:  # untrimmed entries do no harm
            logger.warning("cannot trim topic '%s'; retrying later: %s", self._topic, error_text(error))

    async def _heartbeat(self, servers: Servers) -> frozenset[bytes]:
        """Send a heartbeat, and return the names of the live consumers."""
        members, declaration = await self._announce(servers, self._keys.config, self._keys.groups)
        await self._check_declaration(servers, declaration)
        return frozenset(members)

    async def _announce(self, servers: Servers, *topic_keys: str) -> Any:
        """Run `join.lua`, and return its reply."""
        milliseconds = int(max(self._lease, 4 * self._interval) * 1000)
        return await servers.run(JOIN, [self._keys.members(self._group), *topic_keys], [self._member, milliseconds])

    async def _sleep(self, seconds: float) -> None:
        """Sleep for `seconds`, or until `_wake` is called or the subscription is idle. Detect a blocked process."""
        loop = asyncio.get_running_loop()
        while seconds > EARLY_SECONDS and not self.is_idle():
            # Each step ends no later than the next renewal of a lease is due
            step = min(seconds, seconds_until_turn(self.label, min(TICK_SECONDS, self._lease / 3)))
            if not self._busy and not self.handed():
                step = min(step, IDLE_CHECK_SECONDS)

            began = time.monotonic()
            self._alarm = loop.create_future()
            timer = loop.call_later(step, self._wake, False)
            try:
                is_over = await self._alarm
            finally:
                timer.cancel()

            elapsed = time.monotonic() - began
            if elapsed - step > STALL_FRACTION * self._lease:
                # Rejoin under a new name, so that this counts as a crash: the handler would block the process again
                self._member = self._shared.names.new_name(self._topic, self._group)
            seconds = 0.0 if is_over else seconds - elapsed

    def _wake(self, is_over: bool = True) -> None:
        if self._alarm is not None and not self._alarm.done():
            self._alarm.set_result(is_over)

    # --- partitions ------------------------------------------------------------------------------------------------

    def _new_partition(self, client: ConsumerClient, number: int) -> StreamPartition:
        label = f"partition {number} of {self.label}"
        keys = PartitionKeys(self._topic, number, self._group, is_external=self.external is not None)
        state = self._states.setdefault(number, PartitionState())
        lease = PartitionLease(client.servers, keys, self._member, self._lease, label)
        return StreamPartition(
            lease, client.watcher, self._settings, self, state, self.external, retry_log=self._retry_log
        )

    async def _hold(self, partition: StreamPartition) -> None:
        try:
            await partition.hold()
        except PartitionLost as error:
            self._lease_log.warning("%s; acquiring it again", error)

    def _describe(self, error: BaseException) -> str:
        return explain_error(self._settings, error)

    def _handle_end(self, partition: StreamPartition) -> None:
        if partition.retiring and partition.number in self._assigned:  # assigned again while it was being revoked
            self._wake()

    async def _leave(self, servers: Servers) -> None:
        """Release all partitions and leave the group. The leases that were not released expire."""
        await self._release_partitions()
        await self._remove_member(servers)

    async def _remove_member(self, servers: Servers) -> None:
        with suppress(*CLIENT_ERRORS, BrokerUnavailable):
            key = self._keys.members(self._group)
            await servers.call(key, "ZREM", key, self._member)
