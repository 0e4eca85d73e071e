"""Consumes an external stream as a single partition, without adding or removing entries (C13)."""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncIterator, Collection, Hashable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from typing import Any, cast

from reliamq.parts.attempts import Attempts
from reliamq.parts.shares import PostponingSubscription, Receipt, present
from reliamq.spi import NO_FOREIGN, BrokerUnavailable, Foreign, Message, return_topic
from reliamq_redis.audit import rules
from reliamq_redis.audit.inspector import Inspector
from reliamq_redis.audit.topic import read_stream, unread_entries
from reliamq_redis.catalog.names import PartitionKeys, external_config_name, slot_of
from reliamq_redis.catalog.topics import TopicConfig, declare_topic, read_config
from reliamq_redis.consuming.membership import Membership
from reliamq_redis.consuming.partition import StreamPartition
from reliamq_redis.consuming.resources import SharedResources
from reliamq_redis.consuming.subscription import RedisSubscription, open_subscription
from reliamq_redis.consuming.window import StreamEntry
from reliamq_redis.scripts import script
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.connections import RequestInDoubt
from reliamq_redis.wire.errors import CLIENT_ERRORS, error_text
from reliamq_redis.wire.pool import WritePool
from reliamq_redis.wire.records import fields_of, format_attempts
from reliamq_redis.wire.servers import Servers

__all__ = ["open_any_subscription"]

logger = logging.getLogger("reliamq.redis")
POSTPONE = script("postpone")
LOSS_LOG_INTERVAL_SECONDS = 60.0


class ExternalMembership(Membership):
    """Membership on an external stream. Logs an error if the stream's owner removes unread entries."""

    def __init__(
        self, settings: RedisSettings, shared: SharedResources, topic: str, group: str, lease: float, external: Foreign
    ) -> None:
        super().__init__(settings, shared, topic, group, lease)
        self.external = external
        self._next_check = 0.0

    async def _prepare(self, servers: Servers) -> int:
        return 1

    async def _heartbeat(self, servers: Servers) -> frozenset[bytes]:
        (members,) = await self._announce(servers)  # the configuration may be in another hash slot
        await self._check_topic(servers)
        return frozenset(members)

    async def _check_topic(self, servers: Servers) -> None:
        """Check for removed entries. The first check runs before the group reads, which would hide the gap."""
        await self._restore_config(servers)
        if time.monotonic() < self._next_check:
            return

        group = PartitionKeys(self._topic, 0, self._group, is_external=True).consumer_group
        stream = await read_stream(Inspector(servers), self._topic)
        if stream is not None and group in stream.groups and unread_entries(stream, group) == rules.REMOVED:
            logger.error("%s: the stream's owner removed entries before the group read them: they are lost", self.label)
            self._next_check = time.monotonic() + LOSS_LOG_INTERVAL_SECONDS

    async def _restore_config(self, servers: Servers) -> None:
        """Store the topic's size limit and durability again if the server lost them. Publishers need them."""
        name = external_config_name(self._topic)
        config = await read_config(servers, name)
        if config is not None:
            self._config = config
        elif self._config is not None:
            await declare_topic(servers, name, self._config, ())


class ExternalSubscription(RedisSubscription, PostponingSubscription[StreamPartition, Message]):
    """Consumes an external stream. Long non-blocking retries are postponed to the return topic."""

    def __init__(
        self, membership: Membership, group: str, lease: timedelta, pool: WritePool, settings: RedisSettings
    ) -> None:
        super().__init__(membership, group, lease)
        self._pool = pool
        self._settings = settings

    async def postpone(
        self, leaving: Mapping[Hashable, tuple[StreamPartition, Message, Attempts, timedelta]]
    ) -> Collection[object]:
        """Store the retries. If that is not confirmed, they stay pending in the stream and may be delivered twice."""
        locations = {receipt: self._find(cast(Receipt, receipt)) for receipt in leaving}
        retries = [
            (cast(StreamEntry, location[2]), *leaving[receipt][2:])
            for receipt, location in locations.items()
            if location is not None
        ]
        if len(retries) < len(leaving):  # a lease has just expired
            return ()

        topic = return_topic(retries[0][0].content.topic)
        try:
            config = await read_config(self._pool.servers, topic)
            if config is not None and await self._store(topic, config, retries):
                return leaving.keys()
            why = f"topic '{topic}' is not declared, or too few replicas acknowledged the write"
        except (*CLIENT_ERRORS, BrokerUnavailable, RequestInDoubt, ValueError, KeyError) as error:
            why = error_text(error)

        logger.warning("%s: %d long retries stay pending in the stream: %s", self._membership.label, len(leaving), why)
        return ()

    async def _store(
        self, topic: str, config: TopicConfig, retries: list[tuple[StreamEntry, Attempts, timedelta]]
    ) -> bool:
        """Store retries with one partition of the return topic, and return whether enough replicas have them."""
        # Non-blocking retries give up the order of their keys, so any partition will do
        keys = PartitionKeys(topic, slot_of(retries[0][0].id.encode()) % config.partition_count, self._group)
        arguments = [part for retry in retries for part in self._arguments(*retry)]
        replicas = self._settings.waits_for(config.durability)

        async with self._pool.lend(await self._pool.servers.primary_for(keys.stream), replicas) as connection:
            (reply,) = await connection.run(POSTPONE, [((keys.delayed, keys.waiting), arguments)])
            if replicas is not None and not isinstance(reply, Exception):
                reply = await connection.wait(replicas, self._settings.request_timeout_seconds)

        if isinstance(reply, Exception):
            raise reply
        return replicas is None or bool(reply >= replicas)

    def _arguments(self, entry: StreamEntry, attempts: Attempts, delay: timedelta) -> list[Any]:
        internal = {"attempts": format_attempts(replace(attempts, gave_way=True)), "for": self._group}
        fields = fields_of(entry.content, internal)
        return [f"foreign-{entry.id}", int(delay.total_seconds() * 1000), len(fields), *fields]


def open_any_subscription(
    settings: RedisSettings,
    topic: str,
    group: str,
    lease: timedelta,
    foreign: Mapping[str, Foreign] = NO_FOREIGN,
    *,
    shared: SharedResources,
) -> AbstractAsyncContextManager[RedisSubscription]:
    """Like `open_subscription`, but also for the external topics in `foreign`."""
    if topic not in foreign:
        return open_subscription(settings, topic, group, lease, shared)
    membership = ExternalMembership(settings, shared, topic, group, lease.total_seconds(), foreign[topic])
    return _open_external(settings, shared, membership, topic, group, lease)


@asynccontextmanager
async def _open_external(
    settings: RedisSettings, shared: SharedResources, membership: Membership, topic: str, group: str, lease: timedelta
) -> AsyncIterator[RedisSubscription]:
    with shared.names.registered(topic, group):
        async with shared.write_pool.use() as pool:
            subscription = ExternalSubscription(membership, group, lease, pool, settings)
            async with present(membership, subscription.watch(), name=membership.label):
                yield subscription
