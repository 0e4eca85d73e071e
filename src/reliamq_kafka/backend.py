"""Kafka as a `reliamq.spi.Backend`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from datetime import timedelta
from functools import partial

from reliamq.parts.backend import NetworkBackend
from reliamq.parts.pending import Listing, NewListing, TopicGroup
from reliamq.runtime.sharing import Shared
from reliamq.runtime.tasks import background_tasks
from reliamq.spi import (
    Capabilities,
    Durability,
    GroupListing,
    Metadata,
    PendingListing,
    Publisher,
    Subscription,
)
from reliamq_kafka.catalog.checkpoints import CheckpointView, KafkaCheckpoints, open_checkpoints
from reliamq_kafka.catalog.dead_letters import open_dead_letters
from reliamq_kafka.catalog.declarations import Declarations
from reliamq_kafka.catalog.identity import read_identity
from reliamq_kafka.catalog.metadata import MetadataView, open_metadata
from reliamq_kafka.consuming.assignor import Workload
from reliamq_kafka.delays.queue import open_delay_queue
from reliamq_kafka.pending import list_pending
from reliamq_kafka.publisher import open_publisher
from reliamq_kafka.settings import KafkaSettings, read_settings
from reliamq_kafka.status import open_status
from reliamq_kafka.storage.groups import delete_group, list_groups
from reliamq_kafka.storage.partitions import add_partitions, count_partitions
from reliamq_kafka.storage.recovery import run_recovery
from reliamq_kafka.storage.storage import open_storage
from reliamq_kafka.wire.client_log import limit_client_log
lazy from reliamq_kafka.consuming.subscription import open_subscription

__all__ = ["CAPABILITIES", "KafkaBackend"]

CAPABILITIES = Capabilities(durability=Durability.REPLICATED, networked=True, prepares_foreign=True)


class KafkaBackend(NetworkBackend[KafkaSettings]):
    """Opens publishers, subscriptions and storage for one Kafka cluster; see `reliamq.spi.Backend`."""

    name = "kafka"
    capabilities = CAPABILITIES

    def __init__(self, url: str, settings: Mapping[str, object] | None = None) -> None:
        checked = read_settings(url, settings or {})
        declarations = Declarations()
        self._declarations = declarations
        self._recovery = Shared(lambda: background_tasks(run_recovery(checked, declarations), name="Kafka recovery"))
        self._workload = Workload(checked, declarations)
        self._interrupted_checkpoints = list[CheckpointView]()
        self._interrupted_metadata = list[MetadataView]()
        delays = Shared(partial(open_delay_queue, checked))
        limit_client_log()

        super().__init__(
            checked,
            partial(open_storage, declarations=declarations),
            partial(open_publisher, declarations=declarations),
            partial(open_subscription, shared=delays, declarations=declarations, workload=self._workload),
            open_dead_letters,
            open_status,
        )

    def publisher(self) -> AbstractAsyncContextManager[Publisher]:
        """Open a publisher; see `reliamq.spi.Backend.publisher`."""
        return self._with_recovery(super().publisher())

    @asynccontextmanager
    async def subscription(self, topic: str, group: str, *, lease: timedelta) -> AsyncIterator[Subscription]:
        """Join a declared group as a new consumer; see `reliamq.spi.Backend.subscription`."""
        with self._workload.including(topic, group):
            async with self._with_recovery(super().subscription(topic, group, lease=lease)) as subscription:
                yield subscription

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
        await list_groups(self.settings, ())  # the jobs of an idle process fetch from the leader of the group table

    async def read_identity(self) -> str:
        """Return the identity of the cluster's data; see `reliamq.spi.KnowsIdentity`."""
        return await read_identity(self.settings)

    async def list_groups(self, topics: Sequence[str]) -> Mapping[str, GroupListing]:
        """List the declared groups of these topics; see `reliamq.spi.ListsGroups`."""
        return await list_groups(self.settings, topics)

    async def delete_group(self, topic: str, group: str) -> None:
        """Delete a group of one topic; see `reliamq.spi.DeletesGroups`."""
        await delete_group(self.settings, self._declarations, topic, group)

    async def count_partitions(self, topics: Sequence[str]) -> Mapping[str, int]:
        """Return the number of partitions of each topic that exists; see `reliamq.spi.AddsPartitions`."""
        return await count_partitions(self.settings, topics)

    async def add_partitions(self, topic: str, count: int, *, dry_run: bool = False) -> None:
        """Raise the number of a topic's partitions; see `reliamq.spi.AddsPartitions`."""
        await add_partitions(self.settings, self._declarations, topic, count, dry_run=dry_run)

    def checkpoints(self) -> AbstractAsyncContextManager[KafkaCheckpoints]:
        """Open the checkpoints that let workers detect a rollback of the cluster, such as a restore."""
        return open_checkpoints(self.settings, self._interrupted_checkpoints)

    def metadata(self) -> AbstractAsyncContextManager[Metadata]:
        """Open the metadata that services share; see `reliamq.spi.KeepsMetadata`."""
        return open_metadata(self.settings, self._interrupted_metadata)

    @asynccontextmanager
    async def _with_recovery[T](self, opening: AbstractAsyncContextManager[T]) -> AsyncIterator[T]:
        async with self._recovery.use(), opening as opened:
            yield opened
