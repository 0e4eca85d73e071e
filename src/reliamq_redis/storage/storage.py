"""Declares and audits topics and consumer groups.

Declaring only creates what is missing. An existing topic keeps its configuration, and differences are findings (S1).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from reliamq.spi import Finding, TopicSpec
from reliamq_redis.audit.audit import audit
from reliamq_redis.catalog.external import declare_external
from reliamq_redis.catalog.topics import (
    TopicConfig,
    check_partition_count,
    compare_config,
    compare_partitions,
    create_groups,
    declare_topic,
)
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.errors import CLIENT_ERRORS
from reliamq_redis.wire.pipelining import map_pipelined
from reliamq_redis.wire.servers import Servers, open_servers, translate_error

__all__ = ["RedisStorage", "open_storage"]


class RedisStorage:
    """The `reliamq.spi.Storage` of the Redis backend."""

    def __init__(self, settings: RedisSettings, servers: Servers) -> None:
        self._settings = settings
        self._servers = servers

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Create the missing topics and groups; see `reliamq.spi.Storage.declare`."""
        for spec in topics:
            check_partition_count(spec.name, spec.partitions or 1)

        return [finding for findings in await map_pipelined(self._declare, topics) for finding in findings]

    async def _declare(self, spec: TopicSpec) -> Sequence[Finding]:
        try:
            return await (declare_external(self._servers, spec) if spec.foreign else self._declare_own(spec))
        except (*CLIENT_ERRORS, ValueError, KeyError) as error:
            raise translate_error(self._settings, f"declaring topic {spec.name}", error) from error

    async def _declare_own(self, spec: TopicSpec) -> Sequence[Finding]:
        requested = TopicConfig.from_spec(spec, self._settings.lanes)
        config = await declare_topic(self._servers, spec.name, requested, [group.name for group in spec.groups])
        await create_groups(self._servers, spec.name, config.partition_count, spec.groups)
        return [
            *compare_config(spec.name, config, requested),
            *compare_partitions(self._settings, spec, config.partition_count),
        ]

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Check the live configuration of servers and topics; see `reliamq.spi.Storage.audit`."""
        try:
            return await audit(self._servers, self._settings, topics)
        except CLIENT_ERRORS as error:
            raise translate_error(self._settings, "auditing", error) from error


@asynccontextmanager
async def open_storage(settings: RedisSettings) -> AsyncIterator[RedisStorage]:
    """Open the storage. Raises the errors of `open_servers`."""
    async with open_servers(settings) as servers:
        yield RedisStorage(settings, servers)
