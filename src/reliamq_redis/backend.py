"""The `reliamq.spi.Backend` for Redis and Valkey."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any

from reliamq.parts.backend import NetworkBackend
from reliamq.parts.pending import Listing, NewListing, TopicGroup
from reliamq.spi import (
    Capabilities,
    Durability,
    Foreign,
    GroupListing,
    Message,
    Metadata,
    PendingListing,
    Rejection,
)
from reliamq_redis.catalog.checkpoints import RedisCheckpoints, open_checkpoints
from reliamq_redis.catalog.dead_letters import open_dead_letters
from reliamq_redis.catalog.groups import delete_group, list_groups
from reliamq_redis.catalog.identity import read_identity
from reliamq_redis.catalog.metadata import open_metadata
from reliamq_redis.catalog.partitions import add_partitions, count_partitions
from reliamq_redis.consuming.resources import SharedResources
from reliamq_redis.pending import list_pending
from reliamq_redis.publisher import open_publisher, rejection_of
from reliamq_redis.settings import RedisSettings, read_settings
from reliamq_redis.status import open_status
from reliamq_redis.storage.storage import open_storage
from reliamq_redis.wire.maintenance import borrow_servers
lazy from reliamq_redis.consuming.external import open_any_subscription

__all__ = ["CAPABILITIES", "RedisBackend"]

CAPABILITIES = Capabilities(durability=Durability.REPLICATED, networked=True, drains_when_full=True)


class RedisBackend(NetworkBackend[RedisSettings]):
    """The backend for a primary with its replicas, or for a Cluster. Creating it does not connect."""

    name = "redis"
    capabilities = CAPABILITIES

    def __init__(self, url: str, settings: Mapping[str, object] | None = None) -> None:
        checked = read_settings(url, settings or {})
        open_subscription = partial(open_any_subscription, shared=SharedResources(checked))
        super().__init__(checked, open_storage, open_publisher, open_subscription, open_dead_letters, open_status)
        self.external_topics: frozenset[str] = frozenset()
        self.metadata_durability: Callable[[], Durability] = lambda: Durability.REPLICATED  # an application sets it

    def with_foreign(self, topics: Mapping[str, Foreign]) -> Any:
        """Return a backend that knows these external topics; see `reliamq.spi.JoinsForeign.with_foreign`."""
        backend = super().with_foreign(topics)
        backend.external_topics = frozenset(topics)
        return backend

    def check_limits(self, message: Message, *, max_message_bytes: int, foreign: Foreign | None) -> Rejection | None:
        """Check that a stream entry can hold a message; see `reliamq.spi.KnowsLimits`."""
        return rejection_of(message, foreign)

    async def list_pending(self, groups: Sequence[TopicGroup]) -> Mapping[TopicGroup, PendingListing]:
        """List the messages that groups have not finished; see `reliamq.spi.ListsPending`."""
        return await self.scan_pending(groups, Listing)

    async def scan_pending(
        self, groups: Sequence[TopicGroup], new_listing: NewListing
    ) -> Mapping[TopicGroup, PendingListing]:
        """See `reliamq.spi.ScansPending`."""
        return await list_pending(self.settings, groups, new_listing)

    async def connect_maintenance_client(self) -> None:
        """See `reliamq.brokers.maintenance.HasMaintenanceClient`."""
        async with borrow_servers(self.settings):
            pass

    def checkpoints(self) -> AbstractAsyncContextManager[RedisCheckpoints]:
        """Open the checkpoints, which the core uses to detect a restore or a lossy failover."""
        return open_checkpoints(self.settings, self.external_topics)

    def metadata(self) -> AbstractAsyncContextManager[Metadata]:
        """Open the metadata that services share; see `reliamq.spi.KeepsMetadata`."""
        return open_metadata(self.settings, self.metadata_durability())

    async def read_identity(self) -> str:
        """Return the identity of the database; see `reliamq.spi.KnowsIdentity`."""
        return await read_identity(self.settings, self.metadata_durability())

    async def count_partitions(self, topics: Sequence[str]) -> Mapping[str, int]:
        """Return the number of partitions of each topic that exists; see `reliamq.spi.AddsPartitions`."""
        return await count_partitions(self.settings, topics)

    async def add_partitions(self, topic: str, count: int, *, dry_run: bool = False) -> None:
        """Raise the number of a topic's partitions; see `reliamq.spi.AddsPartitions`."""
        await add_partitions(self.settings, topic, count, dry_run=dry_run)

    async def list_groups(self, topics: Sequence[str]) -> Mapping[str, GroupListing]:
        """List the consumer groups of topics; see `reliamq.spi.ListsGroups`."""
        return await list_groups(self.settings, topics, self.external_topics)

    async def delete_group(self, topic: str, group: str) -> None:
        """Delete a consumer group; see `reliamq.spi.DeletesGroups`."""
        await delete_group(self.settings, topic, group, self.external_topics)
