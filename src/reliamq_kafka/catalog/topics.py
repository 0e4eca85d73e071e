"""Caches the metadata that is needed to write to a topic: its partitions, its size limit and its groups."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from math import inf

from reliamq.runtime.tasks import end_tasks
from reliamq.spi import ConfigurationError
from reliamq_kafka.catalog.declarations import Declarations
from reliamq_kafka.catalog.groups import GroupTable
from reliamq_kafka.settings import MAX_PARTITIONS, KafkaSettings
from reliamq_kafka.wire.admin import METADATA_DELAY_SECONDS, Admin
from reliamq_kafka.wire.consumers import TIMEOUT_SECONDS

__all__ = ["OVERHEAD_BYTES", "TopicCache", "TopicMetadata", "check_partition_count"]

OVERHEAD_BYTES = 16 * 1024
"""How far `max.message.bytes` is above the message size limit, to fit attributes and record and batch headers."""
CACHE_SECONDS = 60.0
"""After this time, added partitions are noticed and keys move to other partitions. So they need a barrier."""


def check_partition_count(topic: str, count: int) -> None:
    """Raise `ConfigurationError` if a topic cannot have this many partitions."""
    if not 1 <= count <= MAX_PARTITIONS:
        raise ConfigurationError(f"topic '{topic}': on Kafka, partitions must be 1 to {MAX_PARTITIONS}, not {count}")


@dataclass(frozen=True, slots=True)
class TopicMetadata:
    """The metadata that a publisher needs for a topic.

    Attributes:
        partitions: The number of partitions.
        max_batch_bytes: The topic's `max.message.bytes`, which limits a record batch.
        groups: The declared groups.
        is_external: Whether the topic is external, and so has consumers that reliamq does not know.
        max_message_size: The largest `reliamq.spi.Message.size` that fits into a batch.
    """

    partitions: int
    max_batch_bytes: int
    groups: frozenset[str]
    is_external: bool = False
    max_message_size: int = field(init=False)

    def __post_init__(self) -> None:
        overhead = 0 if self.is_external else OVERHEAD_BYTES  # an external topic's limit may be below the overhead
        # Precomputed, because it is read for every message.
        object.__setattr__(self, "max_message_size", max(0, self.max_batch_bytes - overhead))

    def serves(self, group: str | None) -> bool:
        """Return whether this group, or with None any group, would receive a message on the topic."""
        return group in self.groups if group is not None else bool(self.groups) or self.is_external


class TopicCache:
    """Caches topic metadata. An entry older than a minute is still returned while it is refreshed in the background.

    `external` has the names of the external topics.
    """

    def __init__(self, admin: Admin, settings: KafkaSettings, external: Collection[str] = ()) -> None:
        self._admin = admin
        self._groups = GroupTable(admin, settings)
        self._external = external
        self._cache: dict[str, tuple[TopicMetadata | None, float]] = {}  # with the monotonic start time of the lookup
        self._lookups: dict[str, tuple[asyncio.Task[TopicMetadata | None], float]] = {}

    async def of(
        self, topic: str, *, group: str | None = None, since: float, deadline: float = inf
    ) -> TopicMetadata | None:
        """Return a topic's metadata, or None if the topic does not exist.

        Args:
            topic: The topic.
            group: The only group that the message is for, or None for all groups.
            since: A monotonic time. An older cached result that the topic or group is missing is refreshed.
            deadline: When to stop waiting, in seconds on the monotonic clock.

        Raises:
            BrokerUnavailable: The cluster did not respond by the deadline.
            KafkaError: The cluster refused the request.
        """
        metadata, looked_up_at = self._cache.get(topic, (None, -inf))
        if metadata is not None and metadata.serves(group):
            if time.monotonic() - looked_up_at > CACHE_SECONDS:
                self._start_lookup(topic)  # in the background
            return metadata
        if looked_up_at > since:
            return metadata

        while True:
            lookup, started_at = self._start_lookup(topic)
            # If this is cancelled, the lookup continues for the next caller.
            await asyncio.wait({lookup}, timeout=min(max(0.0, deadline - time.monotonic()), TIMEOUT_SECONDS))
            if not lookup.done():
                raise self._admin.unavailable(f"topic '{topic}' cannot be looked up by the deadline")

            metadata = lookup.result()
            # Otherwise try again: a group may have been declared since this lookup started.
            if started_at > since or (metadata is not None and metadata.serves(group)):
                return metadata

    def is_cached(self, topic: str) -> bool:
        return topic in self._cache

    def prefetch(self, topics: Collection[str]) -> None:
        """Start looking up the topics that are not cached, so that a batch does not wait for one after another."""
        for topic in topics:
            if topic not in self._cache:
                self._start_lookup(topic)

    async def preload(self, declarations: Declarations) -> Mapping[str, int]:
        """Return how many partitions each declared topic has, and add its groups to `declarations`.

        Raises:
            BrokerUnavailable: The cluster did not answer.
        """
        groups = await self._groups.all()
        counts = await self._admin.partition_counts(list({*groups, *self._external}))
        for topic in counts.keys() & groups.keys():
            declarations.add_groups(topic, (declared.group for declared in groups[topic]))
            declarations.note_partitions(topic, counts[topic])
        return counts

    def evict_outdated(self, groups: Mapping[str, frozenset[str]]) -> None:
        """Evict each topic that is cached with a group which is not among its `groups`."""
        for topic, (metadata, _) in list(self._cache.items()):
            if metadata is not None and not metadata.groups <= groups.get(topic, frozenset()):
                del self._cache[topic]

    def _start_lookup(self, topic: str) -> tuple[asyncio.Task[TopicMetadata | None], float]:
        """Start looking up a topic, unless a lookup is running. Return its task and its start time."""
        found = self._lookups.get(topic)
        if found is not None:
            return found
        started_at = time.monotonic()
        lookup = asyncio.create_task(self._look_up(topic), name=f"looking up {topic}")
        lookup.add_done_callback(lambda done: self._finish_lookup(topic, done, started_at))
        self._lookups[topic] = lookup, started_at
        return lookup, started_at

    def _finish_lookup(self, topic: str, lookup: asyncio.Task[TopicMetadata | None], started_at: float) -> None:
        del self._lookups[topic]
        if not lookup.cancelled() and lookup.exception() is None:  # otherwise the old entry stays
            self._cache[topic] = lookup.result(), started_at

    async def _look_up(self, topic: str) -> TopicMetadata | None:
        groups = frozenset(declared.group for declared in await self._groups.of(topic))
        partitions = await self._admin.partitions(topic, timeout=METADATA_DELAY_SECONDS if groups else 0.0)
        if partitions is None:
            return None
        settings = await self._admin.topic_settings(topic)
        return TopicMetadata(len(partitions), int(settings["max.message.bytes"]), groups, topic in self._external)

    async def aclose(self) -> None:
        """Cancel the running lookups."""
        await end_tasks({task for task, _ in self._lookups.values()})
