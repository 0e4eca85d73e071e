"""Stores the checkpoints by which the core detects that the server went back in time.

A group's checkpoint is stored beside each stream of its topic, and the lowest copy counts.  A Cluster spreads the
streams over its shards, so this also detects the rollback of a single shard.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager

from reliamq.spi import BrokerUnavailable, Durability
from reliamq_redis.catalog.names import ShareKeys, foreign_facts
from reliamq_redis.catalog.topics import TopicFacts, read_facts
from reliamq_redis.scripts import script
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.errors import FAILURES
from reliamq_redis.wire.pipe import Pipes, Unfinished, in_words
from reliamq_redis.wire.servers import Address, Servers, failure

__all__ = ["RedisCheckpoints", "open_checkpoints"]

CHECKPOINT = script("checkpoint")


class RedisCheckpoints:
    """Reads and writes the checkpoints of consumer groups.

    Both methods raise BrokerUnavailable, or ConfigurationError if retrying cannot help.
    """

    def __init__(self, settings: RedisSettings, pipes: Pipes, external_topics: Collection[str]) -> None:
        self._settings = settings
        self._pipes = pipes
        self._external_topics = external_topics

    async def read(self, groups: Sequence[tuple[str, str]]) -> Sequence[int]:
        """Return the checkpoint of each (topic, group), or 0 if it has none."""
        return await self._raise_to(groups, 0)

    async def write(self, groups: Sequence[tuple[str, str]], value: int) -> None:
        """Store a checkpoint for each (topic, group) as durably as messages.  A higher stored value stays."""
        await self._raise_to(groups, value)

    async def _raise_to(self, groups: Sequence[tuple[str, str]], value: int) -> Sequence[int]:
        try:
            facts = await self._read_topics({topic for topic, _ in groups})
            if value and (gone := [topic for topic, declared in facts.items() if declared is None]):
                raise BrokerUnavailable(self._settings.url, f"topic '{gone[0]}' is not declared")

            keys = [self._keys(topic, group, facts[topic]) for topic, group in groups]
            durabilities = [declared.durability for declared in facts.values() if declared is not None]
            replicas = self._settings.waits_for(max(durabilities, default=Durability.DEVELOPMENT))

            by_server: dict[Address, list[str]] = {}
            for key in (key for copies in keys for key in copies):
                by_server.setdefault(await self._pipes.servers.holder(key), []).append(key)

            stored: dict[str, int] = {}
            for address, server_keys in by_server.items():
                stored |= await self._run(address, server_keys, value, replicas)
        except (*FAILURES, BrokerUnavailable, Unfinished, ValueError, KeyError) as error:
            self._pipes.servers.forget()
            raise failure(self._settings, "updating checkpoints", error) from error

        return [min(stored[key] for key in copies) for copies in keys]

    async def _read_topics(self, topics: Collection[str]) -> dict[str, TopicFacts | None]:
        # Not cached: a wiped topic may be declared again with another number of streams
        facts = {}
        for topic in topics:
            name = foreign_facts(topic) if topic in self._external_topics else topic
            facts[topic] = await read_facts(self._pipes.servers, name)
        return facts

    def _keys(self, topic: str, group: str, facts: TopicFacts | None) -> list[str]:
        lanes = 1 if facts is None else facts.lanes
        is_external = topic in self._external_topics
        return [ShareKeys(topic, lane, group, foreign=is_external).state for lane in range(lanes)]

    async def _run(self, address: Address, keys: Sequence[str], value: int, replicas: int | None) -> dict[str, int]:
        """Raise the checkpoints on one server, wait until they are durable, and return them by key."""
        async with self._pipes.to(address, replicas) as pipe:
            answers = await pipe.run(CHECKPOINT, [((key,), (value,)) for key in keys])
            for answer in answers:
                if isinstance(answer, Exception):
                    raise answer

            if replicas is not None:
                reached = await pipe.wait(replicas, self._settings.request_timeout_seconds)
                if isinstance(reached, Exception):
                    raise reached
                if reached < replicas:
                    detail = f"a checkpoint was not confirmed: {in_words(reached, replicas)}"
                    raise BrokerUnavailable(self._settings.url, detail)

        return {key: int(answer) for key, answer in zip(keys, answers, strict=True)}


@asynccontextmanager
async def open_checkpoints(
    settings: RedisSettings, external_topics: Collection[str] = ()
) -> AsyncIterator[RedisCheckpoints]:
    """Open the checkpoints for the `with` block.  The first read or write connects."""
    servers = Servers(settings)
    pipes = Pipes(servers, settings)
    try:
        yield RedisCheckpoints(settings, pipes, external_topics)
    finally:
        try:
            await pipes.close()
        finally:
            await servers.close()
