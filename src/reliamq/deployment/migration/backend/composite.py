"""The `reliamq.spi.Backend` that stands for the settings `broker` and `previous_broker` together."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Any, cast

from reliamq.brokers.composite import MEMBER_LABELS, CompositeBackend, Source
from reliamq.brokers.multi import common_capabilities
from reliamq.brokers.routes import Broker, DurabilityCheck
from reliamq.brokers.subscription import open_deferred_subscription
from reliamq.brokers.verification import required_durability, verify_durability
from reliamq.deployment.migration.backend.combining import CombinedStatus, combine, combine_groups, combine_pending
from reliamq.deployment.migration.backend.dead_letters import open_dead_letters
from reliamq.deployment.migration.backend.storage import MigratingStorage
from reliamq.deployment.migration.gate import open_migrating_gate
from reliamq.deployment.registry.sessions import has_metadata, open_session
from reliamq.parts.pending import NewListing, TopicGroup
from reliamq.runtime.masking import Masked, masked
from reliamq.settings import Settings
from reliamq.settings.brokers import DEFAULT_BROKER
from reliamq.spi import (
    Backend,
    DeadLetters,
    DeletesGroups,
    Foreign,
    GroupListing,
    KnowsIdentity,
    KnowsLimits,
    ListsGroups,
    ListsPending,
    Message,
    NotSupported,
    PendingListing,
    Publisher,
    Rejection,
    ScansPending,
    StatusReader,
    Storage,
    Subscription,
    TellsStatus,
    TopicSpec,
)
from reliamq.topics import Topic

__all__ = ["MigratingBackend"]

REQUIRED = (KnowsIdentity, ListsGroups, DeletesGroups, ListsPending, TellsStatus)


class _MigratingBroker(Broker):
    """A broker whose name is that of its setting."""

    __slots__ = ()

    def __str__(self) -> str:
        return MEMBER_LABELS[0 if self.name == "broker" else 1]


class MigratingBackend(CompositeBackend):
    """Two brokers that act as one. Either may be unavailable, and is audited before its first use (S3).

    Args:
        new: The backend of `broker`.
        previous: The backend of `previous_broker`.
        settings: The application's settings.
        topics: A live view of the application's topics.
        get_specs: Returns what all brokers of the application must have.

    Attributes:
        brokers: The new broker and the previous one.

    Raises:
        NotSupported: A backend lacks a capability that a migration needs.
    """

    def __init__(
        self,
        new: Backend,
        previous: Backend,
        settings: Settings,
        topics: Mapping[str, Topic[Any]],
        get_specs: Callable[[], Sequence[TopicSpec]],
    ) -> None:
        for backend in (new, previous):
            _require_support(backend)

        self.name = new.name
        self.url: str = Masked(f"{masked(new.url)} (migrating from {masked(previous.url)})")
        self.capabilities = common_capabilities([new.capabilities, previous.capabilities])
        self.brokers: Sequence[Broker] = [
            _MigratingBroker("broker", new, DurabilityCheck(partial(self._verify, 0))),
            _MigratingBroker("previous_broker", previous, DurabilityCheck(partial(self._verify, 1))),
        ]
        self._sources = [_Source(broker) for broker in self.brokers]
        self._settings = settings
        self._topics = topics
        self._get_specs = get_specs

    def __repr__(self) -> str:
        return f"<MigratingBackend {self.url}>"

    @property
    def members(self) -> Sequence[Backend]:
        return [broker.backend for broker in self.brokers]

    @property
    def sources(self) -> Sequence[Source]:
        return self._sources

    def specs_for(self, broker: Broker) -> Sequence[TopicSpec]:
        """Return what one of the brokers must have."""
        names = {name for name, topic in self._topics.items() if (topic.broker or DEFAULT_BROKER) == DEFAULT_BROKER}
        return self._adapt(broker, [spec for spec in self._get_specs() if spec.name in names])

    async def _verify(self, index: int) -> None:
        broker = self.brokers[index]
        specs = self.specs_for(broker)
        await verify_durability(broker.backend, specs, self._settings, label=str(broker), is_quiet=True)

    def _adapt(self, broker: Broker, specs: Sequence[TopicSpec]) -> Sequence[TopicSpec]:
        """Give each topic the durability that it would have on this broker alone. `partitions=` is for the new one."""
        default = required_durability(broker.backend, self._settings)

        def adapt(spec: TopicSpec) -> TopicSpec:
            topic = self._topics.get(spec.name)
            durability = default if topic is None or topic.durability is None else topic.durability
            keeps_partitions = broker is self.brokers[0] or spec.partitions == 1
            return replace(spec, durability=durability, partitions=spec.partitions if keeps_partitions else None)

        return [adapt(spec) for spec in specs]

    # --- Backend ---------------------------------------------------------------------------------------------------

    def storage(self) -> AbstractAsyncContextManager[Storage]:
        return nullcontext(MigratingStorage(self.brokers, self._adapt))

    @asynccontextmanager
    async def publisher(self) -> AsyncIterator[Publisher]:
        async with open_session(self) as session, open_migrating_gate(session, self.brokers) as gate:
            yield gate

    def subscription(self, topic: str, group: str, *, lease: timedelta) -> AbstractAsyncContextManager[Subscription]:
        raise NotSupported(f"group '{group}' of topic '{topic}' is on two brokers; finish the migration first")

    def dead_letters(self) -> AbstractAsyncContextManager[DeadLetters]:
        return open_dead_letters(self.brokers)

    # --- optional capabilities -------------------------------------------------------------------------------------

    def status(self) -> AbstractAsyncContextManager[StatusReader]:
        return nullcontext(CombinedStatus(self.members))

    async def list_groups(self, topics: Sequence[str]) -> Mapping[str, GroupListing]:
        results = [await cast("ListsGroups", member).list_groups(topics) for member in self.members]
        return combine(results, combine_groups)

    async def delete_group(self, topic: str, group: str) -> None:
        for member in reversed(self.members):
            await cast("DeletesGroups", member).delete_group(topic, group)

    async def list_pending(self, groups: Sequence[TopicGroup]) -> Mapping[TopicGroup, PendingListing | str]:
        results = [await cast("ListsPending", member).list_pending(groups) for member in self.members]
        return combine(results, combine_pending)

    async def scan_pending(
        self, groups: Sequence[TopicGroup], new_listing: NewListing
    ) -> Mapping[TopicGroup, PendingListing | str]:
        results: list[Mapping[TopicGroup, PendingListing | str]] = []
        for member in self.members:
            if isinstance(member, ScansPending):
                results.append(await member.scan_pending(groups, new_listing))
            else:
                listings = await cast("ListsPending", member).list_pending(groups)
                results.append({key: _passed_to(new_listing, listing) for key, listing in listings.items()})
        return combine(results, combine_pending)

    def check_limits(self, message: Message, *, max_message_bytes: int, foreign: Foreign | None) -> Rejection | None:
        for member in (member for member in self.members if isinstance(member, KnowsLimits)):
            if rejection := member.check_limits(message, max_message_bytes=max_message_bytes, foreign=foreign):
                return rejection
        return None


def _passed_to(new_listing: NewListing, listing: PendingListing | str) -> PendingListing | str:
    """Give the ids of a listing to the caller of a scan, and return it unchanged."""
    if not isinstance(listing, str):
        scan = new_listing()
        for message_id in listing.ids:
            scan.add(message_id, is_retrying=message_id in listing.retrying_ids)
    return listing


@dataclass(frozen=True, slots=True)
class _Source:
    """See `reliamq.brokers.composite.Source`."""

    broker: Broker

    def subscription(self, topic: str, group: str, *, lease: timedelta) -> AbstractAsyncContextManager[Subscription]:
        return open_deferred_subscription(self.broker, topic, group, lease)

    def dead_letters(self) -> AbstractAsyncContextManager[DeadLetters]:
        return open_dead_letters([self.broker])


def _require_support(backend: Backend) -> None:
    if not backend.capabilities.shared_between_processes:
        raise NotSupported(f"previous_broker is set, but {backend.url} is in the memory of one process; use a file")

    missing = [protocol.__name__ for protocol in REQUIRED if not isinstance(backend, protocol)]
    if not has_metadata(backend):
        missing.append("KeepsMetadata")
    if missing:
        raise NotSupported(
            f"previous_broker is set, but backend '{backend.name}' cannot take part in a migration, because it does "
            f"not implement {', '.join(missing)}"
        )
