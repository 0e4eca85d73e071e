"""The embedded broker as a `reliamq.spi.Backend`.

Within a process, publishers and subscriptions with the same file and settings share one connection and its commits.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta

import anyio

from reliamq.parts.pending import Listing, NewListing, TopicGroup
from reliamq.runtime.text import describe_duration
from reliamq.spi import (
    Capabilities,
    ConfigurationError,
    DeadLetters,
    Durability,
    GroupListing,
    PendingListing,
    Publisher,
    StatusReader,
    Storage,
    Subscription,
)
from reliamq_embedded.checkpoints import EmbeddedCheckpoints
from reliamq_embedded.database import database_at
from reliamq_embedded.dead_letters import EmbeddedDeadLetters
from reliamq_embedded.groups import delete_group, list_groups
from reliamq_embedded.heartbeats import sending_heartbeats
from reliamq_embedded.identity import read_identity
from reliamq_embedded.metadata import EmbeddedMetadata
from reliamq_embedded.pending import list_pending
from reliamq_embedded.publisher import EmbeddedPublisher
from reliamq_embedded.settings import locate
from reliamq_embedded.status import EmbeddedStatus
from reliamq_embedded.storage import EmbeddedStorage
from reliamq_embedded.subscription import EmbeddedSubscription, join

__all__ = ["FILE", "MEMORY", "EmbeddedBackend"]

FILE = Capabilities(
    durability=Durability.FSYNCED, networked=False, deduplicates=True, drains_when_full=True, only_own_topics=True
)
MEMORY = Capabilities(
    durability=Durability.DEVELOPMENT,
    networked=False,
    survives_restart=False,
    shared_between_processes=False,
    deduplicates=True,
    drains_when_full=True,
    only_own_topics=True,
)


class EmbeddedBackend:
    """The backend for a broker in a file or in memory; see `reliamq.spi.Backend`.

    Args:
        url: The broker URL.
        settings: The backend's configuration section.
        clock: Returns the Unix time. Tests replace it.
    """

    name = "embedded"

    def __init__(
        self, url: str, settings: Mapping[str, object] | None = None, *, clock: Callable[[], float] = time.time
    ) -> None:
        location = locate(url, settings or {})
        self.url = location.url
        self.capabilities = MEMORY if location.path is None else FILE
        self._database = database_at(location, clock)

    def __repr__(self) -> str:
        return f"<EmbeddedBackend {self.url}>"

    @asynccontextmanager
    async def storage(self) -> AsyncIterator[Storage]:
        """Open the storage, which declares and audits topics; see `reliamq.spi.Backend.storage`."""
        async with AsyncExitStack() as stack:
            if not self._database.location.is_missing():  # only declaring creates the file; an audit must not
                await stack.enter_async_context(self._database.opened())
            yield EmbeddedStorage(self._database, self.capabilities.durability)

    @asynccontextmanager
    async def publisher(self) -> AsyncIterator[Publisher]:
        """Open a publisher; see `reliamq.spi.Backend.publisher`."""
        async with self._database.opened():
            yield EmbeddedPublisher(self._database)

    @asynccontextmanager
    async def subscription(self, topic: str, group: str, *, lease: timedelta) -> AsyncIterator[Subscription]:
        """Join a declared consumer group; see `reliamq.spi.Backend.subscription`.

        Raises:
            BrokerUnavailable: The group is not declared, or the file cannot be opened.
            ConfigurationError: The lease is not positive, or the file is not a broker's file of this version.
        """
        if lease <= timedelta():
            raise ConfigurationError(
                f"group '{group}' on '{topic}': the lease must be greater than zero, not {describe_duration(lease)}"
            )

        async with self._database.opened():
            member = await join(self._database, topic, group)
            subscription = EmbeddedSubscription(self._database, topic, group, member, lease)
            try:
                async with sending_heartbeats(self._database, topic, group, subscription.idle_seconds):
                    yield subscription
            finally:
                with anyio.CancelScope(shield=True):
                    await subscription.leave()

    @asynccontextmanager
    async def dead_letters(self) -> AsyncIterator[DeadLetters]:
        """Open the dead-letter queue; see `reliamq.spi.Backend.dead_letters`."""
        async with self._database.opened():
            yield EmbeddedDeadLetters(self._database)

    @asynccontextmanager
    async def status(self) -> AsyncIterator[StatusReader]:
        """Open a reader of consumer lag; see `reliamq.spi.TellsStatus.status`."""
        yield EmbeddedStatus(self._database)

    async def list_pending(self, groups: Sequence[TopicGroup]) -> Mapping[TopicGroup, PendingListing]:
        """List the messages that groups have not finished; see `reliamq.spi.ListsPending`."""
        return await self.scan_pending(groups, Listing)

    async def scan_pending(
        self, groups: Sequence[TopicGroup], new_listing: NewListing
    ) -> Mapping[TopicGroup, PendingListing]:
        """See `reliamq.spi.ScansPending`."""
        return await list_pending(self._database, groups, new_listing)

    @asynccontextmanager
    async def checkpoints(self) -> AsyncIterator[EmbeddedCheckpoints]:
        """Open the checkpoints, which workers use to detect a restored file."""
        async with self._database.opened():
            yield EmbeddedCheckpoints(self._database)

    @asynccontextmanager
    async def metadata(self) -> AsyncIterator[EmbeddedMetadata]:
        """Open the metadata that services share; see `reliamq.spi.KeepsMetadata`."""
        yield EmbeddedMetadata(self._database)

    async def read_identity(self) -> str:
        """Return the identity of the broker's file; see `reliamq.spi.KnowsIdentity`."""
        return await read_identity(self._database)

    async def list_groups(self, topics: Sequence[str]) -> Mapping[str, GroupListing]:
        """List the groups that any application has declared; see `reliamq.spi.ListsGroups`."""
        return await list_groups(self._database, topics)

    async def delete_group(self, topic: str, group: str) -> None:
        """Delete a group that has no live consumer; see `reliamq.spi.DeletesGroups`."""
        await delete_group(self._database, topic, group)
