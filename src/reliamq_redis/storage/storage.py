"""Declares topics and groups on Redis, and audits them.

Declaring creates what is missing.  Topics that exist with other settings stay as they are, and are findings (S1).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from reliamq.spi import Finding, TopicSpec
from reliamq_redis.audit.audit import audit
from reliamq_redis.catalog.foreign import declare_foreign
from reliamq_redis.catalog.topics import TopicFacts, declare_topic, differences, make_groups
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.errors import FAILURES
from reliamq_redis.wire.servers import Servers, failure, open_servers

__all__ = ["RedisStorage", "open_storage"]


class RedisStorage:
    """The `reliamq.spi.Storage` that declares and audits topics on Redis."""

    def __init__(self, settings: RedisSettings, servers: Servers) -> None:
        self._settings, self._servers = settings, servers

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Create the missing topics and groups; see `reliamq.spi.Storage.declare`."""
        findings: list[Finding] = []
        for spec in topics:
            try:
                findings += await (declare_foreign(self._servers, spec) if spec.foreign else self._declare(spec))
            except (*FAILURES, ValueError, KeyError) as error:
                raise failure(self._settings, f"declaring topic {spec.name}", error) from error
        return findings

    async def _declare(self, spec: TopicSpec) -> Sequence[Finding]:
        asked = TopicFacts.asked(spec, self._settings.lanes)
        facts = await declare_topic(self._servers, spec.name, asked, [group.name for group in spec.groups])
        await make_groups(self._servers, spec.name, facts.lanes, spec.groups)
        return list(differences(spec.name, facts, asked))

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Judge the live settings of servers and topics; see `reliamq.spi.Storage.audit`."""
        try:
            return await audit(self._servers, self._settings, topics)
        except FAILURES as error:
            raise failure(self._settings, "auditing", error) from error


@asynccontextmanager
async def open_storage(settings: RedisSettings) -> AsyncIterator[RedisStorage]:
    """Open the storage, and close it at the end of the `with` block.  Raises the errors of `open_servers`."""
    async with open_servers(settings) as servers:
        yield RedisStorage(settings, servers)
