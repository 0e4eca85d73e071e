"""The `reliamq.spi.Backend` for RabbitMQ, which is the core's entry point to this package."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial

from reliamq.parts.backend import NetworkBackend
from reliamq.parts.pending import Listing, TopicGroup
from reliamq.runtime.sharing import Shared
from reliamq.spi import Capabilities, Durability, Foreign, GroupListing, Message, Rejection
from reliamq_rabbitmq.audit.management import borrow_management
from reliamq_rabbitmq.catalog.checkpoints import RabbitmqCheckpoints, open_checkpoints
from reliamq_rabbitmq.catalog.dead_letters import open_dead_letters
from reliamq_rabbitmq.catalog.declarations import Declarations
from reliamq_rabbitmq.catalog.identity import read_identity
from reliamq_rabbitmq.catalog.maintenance import (
    borrow_connections,
)
from reliamq_rabbitmq.catalog.metadata import RabbitmqMetadata, open_metadata
from reliamq_rabbitmq.groups.listing import list_groups
from reliamq_rabbitmq.groups.partitions import add_partitions, count_topic_partitions
from reliamq_rabbitmq.pending import list_pending
from reliamq_rabbitmq.publisher import encode_or_reject, open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings, read_settings
from reliamq_rabbitmq.status import open_status
from reliamq_rabbitmq.storage import open_storage
from reliamq_rabbitmq.wire.channel import FRAME_MAX, HEADER_OVERHEAD
lazy from reliamq_rabbitmq.consuming.subscription import open_subscription
lazy from reliamq_rabbitmq.consuming.worker import open_worker
lazy from reliamq_rabbitmq.groups.deletion import delete_group

__all__ = ["CAPABILITIES", "RabbitmqBackend"]

CAPABILITIES = Capabilities(
    durability=Durability.REPLICATED, networked=True, keeps_finished=False, drains_when_full=True
)


class RabbitmqBackend(NetworkBackend[RabbitmqSettings]):
    """Connects reliamq to one RabbitMQ cluster. Creating the backend does no I/O."""

    name = "rabbitmq"
    capabilities = CAPABILITIES

    def __init__(self, url: str, settings: Mapping[str, object] | None = None) -> None:
        checked = read_settings(url, settings or {})
        declarations = Declarations(checked, self.storage)
        self._declarations = declarations
        workers = Shared(partial(open_worker, checked))
        super().__init__(
            checked,
            partial(open_storage, declarations=declarations),
            partial(open_publisher, declarations=declarations),
            partial(open_subscription, declarations=declarations, workers=workers),
            open_dead_letters,
            open_status,
        )

    def check_limits(self, message: Message, *, max_message_bytes: int, foreign: Foreign | None) -> Rejection | None:
        """Check a message against the default frame size; see `reliamq.spi.KnowsLimits`."""
        encoded = encode_or_reject(message, FRAME_MAX - HEADER_OVERHEAD, foreign)
        return encoded if isinstance(encoded, Rejection) else None

    async def list_pending(self, groups: Sequence[TopicGroup]) -> Mapping[TopicGroup, Listing | str]:
        """List the messages that groups have not finished; see `reliamq.spi.ListsPending`."""
        return await list_pending(self.settings, groups)

    async def connect_maintenance_client(self) -> None:
        """See `reliamq.brokers.maintenance.HasMaintenanceClient`."""
        async with borrow_connections(self.settings), borrow_management(self.settings):
            pass

    def checkpoints(self) -> AbstractAsyncContextManager[RabbitmqCheckpoints]:
        """Open the checkpoints by which the core detects that the broker went back in time."""
        return open_checkpoints(self.settings)

    def metadata(self) -> AbstractAsyncContextManager[RabbitmqMetadata]:
        """Open the metadata of the virtual host; see `reliamq.spi.KeepsMetadata`."""
        return open_metadata(self.settings)

    async def read_identity(self) -> str:
        """Return the identity of the virtual host; see `reliamq.spi.KnowsIdentity`."""
        return await read_identity(self.settings)

    async def count_partitions(self, topics: Sequence[str]) -> Mapping[str, int]:
        """Return the lowest number of partitions among each topic's groups; see `reliamq.spi.AddsPartitions`."""
        return await count_topic_partitions(self.settings, topics)

    async def add_partitions(self, topic: str, count: int, *, dry_run: bool = False) -> None:
        """Raise the number of partitions of all groups of a topic; see `reliamq.spi.AddsPartitions`."""
        await add_partitions(self.settings, topic, count, dry_run=dry_run)
        if not dry_run:
            self._declarations.note_partitions(topic, count)

    async def list_groups(self, topics: Sequence[str]) -> Mapping[str, GroupListing]:
        """List the consumer groups of topics; see `reliamq.spi.ListsGroups`."""
        return await list_groups(self.settings, topics)

    async def delete_group(self, topic: str, group: str) -> None:
        """Delete a consumer group; see `reliamq.spi.DeletesGroups`."""
        await delete_group(self.settings, topic, group)
