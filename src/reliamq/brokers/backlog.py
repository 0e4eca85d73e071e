"""Observes which messages a consumer group may still receive.

A backend with `ListsPending` lists the ids of these messages. Any other reports at most its consumer lag, which proves
that a message is gone only if the lag is zero.

`list_pending` and `read_lag` ask one broker, and raise its errors. `BacklogReader` finds the broker of each topic, and
returns errors as reasons, for callers that report what they could not check.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from reliamq.brokers.contract import Brokers
from reliamq.brokers.status import open_group_reader
from reliamq.parts.pending import NewListing, TopicGroup
from reliamq.runtime.inactivity import inactivity_timeout
from reliamq.spi import (
    Backend,
    BrokerUnavailable,
    ConfigurationError,
    GroupSpec,
    GroupStatus,
    ListsPending,
    NotSupported,
    PendingListing,
    ScansPending,
    TopicSpec,
)

__all__ = ["Backlog", "BacklogReader", "Collect", "UnknownBacklog", "list_pending", "read_lag"]

LISTING_TIMEOUT_SECONDS = 60.0
TIMEOUT_SECONDS = 20.0
SECONDS_PER_GROUP = 2.0
"""Each group adds this much to the `TIMEOUT_SECONDS` of a `BacklogReader`."""


async def list_pending(
    backend: Backend,
    groups: Sequence[TopicGroup],
    new_listing: NewListing | None = None,
    *,
    seconds: float | None = LISTING_TIMEOUT_SECONDS,
) -> Mapping[TopicGroup, PendingListing | str]:
    """See `reliamq.spi.ListsPending`. With `new_listing`, a broker that can scan also lists a long backlog."""
    if not groups:
        return {}

    try:
        async with asyncio.timeout(seconds):
            if new_listing is not None and isinstance(backend, ScansPending):
                return await backend.scan_pending(groups, new_listing)
            if isinstance(backend, ListsPending):
                return await backend.list_pending(groups)
    except TimeoutError as error:
        raise BrokerUnavailable(backend.url, "it did not list the pending messages in time") from error
    raise NotSupported(f"backend '{backend.name}' does not list pending messages")


async def read_lag(backend: Backend, groups: Mapping[str, Collection[str]]) -> Sequence[GroupStatus]:
    """Return the status of these groups of each topic."""
    specs = [TopicSpec(topic, tuple(map(GroupSpec, sorted(names)))) for topic, names in groups.items() if names]
    if not specs:
        return ()

    async with open_group_reader(backend, specs) as read:
        return await read() or ()


@dataclass(frozen=True, slots=True)
class Backlog:
    """What a group may still receive from one topic, observed after `BacklogReader.read` was called.

    Attributes:
        pending_ids: The ids that are known to be in the backlog, even if the list is incomplete.
        retrying_ids: Those of `pending_ids` that have had a failed attempt.
        unlisted: About how many more messages are pending. Unless it is 0, any message may be among them.
        unlisted_retries: An upper bound of the non-blocking retries that the broker cannot list.
        max_unlisted: A certain upper bound of all pending messages that are not listed, or None.
        is_declared: False if the broker has no such group, so that nothing is pending.
    """

    pending_ids: frozenset[str] = frozenset()
    retrying_ids: frozenset[str] = frozenset()
    unlisted: int = 0
    unlisted_retries: int = 0
    max_unlisted: int | None = None
    is_declared: bool = True

    @property
    def is_listed(self) -> bool:
        """Whether the broker has named every pending message."""
        return not (self.unlisted or self.unlisted_retries)


UNDECLARED = Backlog(is_declared=False)

Collect = Callable[[str, bool], None]
"""Receives the id of a pending message, and whether the message has had a failed attempt."""


@dataclass(frozen=True, slots=True)
class UnknownBacklog:
    """The result for a backlog that could not be read.

    Attributes:
        reason: The explanation for an operator.
        is_permanent: Whether the reason lasts until the configuration changes, unlike an outage.
    """

    reason: str
    is_permanent: bool = False


_Listing = PendingListing | UnknownBacklog | str  # a backend gives its reason as a text


class _Scan(PendingListing):
    """A listing that passes its ids on instead of holding them, and is limited only by time."""

    def __init__(self, collect: Collect, deadline: float) -> None:
        super().__init__()
        self._collect = collect
        self._deadline = deadline

    def add(self, message_id: str, *, is_retrying: bool = False) -> None:
        self._collect(message_id, is_retrying)

    def may_read(self, remaining: int = 1) -> bool:
        if time.monotonic() < self._deadline:
            return True

        self.unlisted += remaining
        return False


class BacklogReader:
    """Reads backlogs from an application's brokers. Each read has its own connections, and nothing is cached."""

    def __init__(self, brokers: Brokers, specs: Sequence[TopicSpec]) -> None:
        self._brokers = brokers
        self._specs = {spec.name: spec for spec in specs}

    async def read(self, groups: Collection[TopicGroup]) -> Mapping[TopicGroup, Backlog | UnknownBacklog]:
        """Return the backlog of each (topic, group), or the reason why it is unknown. They may be another service's."""
        backlogs: dict[TopicGroup, Backlog | UnknownBacklog] = {}
        backends = self._brokers.backends()
        by_backend = defaultdict[int, list[TopicGroup]](list)

        for topic, group in dict.fromkeys(groups):
            backend = self._brokers.backend_for(topic)
            if topic in self._specs and self._specs[topic].foreign is not None:
                backlogs[topic, group] = UnknownBacklog(
                    f"topic '{topic}' is external, so its messages cannot be traced by id"
                )
            elif backend not in backends:
                backlogs[topic, group] = _describe_unknown_topic(topic)
            else:
                by_backend[backends.index(backend)].append((topic, group))

        reads = [self._read_broker(backends[index], its_groups) for index, its_groups in by_backend.items()]
        for found in await asyncio.gather(*reads):
            backlogs.update(found)
        return backlogs

    def can_scan(self, topic: str) -> bool:
        """Return whether the broker of a topic can read a backlog that is too long for `read`."""
        return isinstance(self._brokers.backend_for(topic), ScansPending)

    async def scan(self, topic: str, group: str, collect: Collect, seconds: float) -> Backlog | UnknownBacklog:
        """Pass the ids in a backlog to `collect`. The result only counts what was not read within `seconds`."""
        backend = self._brokers.backend_for(topic)
        new_scan = partial(_Scan, collect, time.monotonic() + seconds)
        return (await self._read_broker(backend, [(topic, group)], new_scan, seconds))[topic, group]

    async def _read_broker(
        self,
        backend: Backend,
        groups: Sequence[TopicGroup],
        new_scan: NewListing | None = None,
        scan_seconds: float = 0,
    ) -> Mapping[TopicGroup, Backlog | UnknownBacklog]:
        seconds = TIMEOUT_SECONDS + SECONDS_PER_GROUP * len(groups) + scan_seconds
        listings: Mapping[TopicGroup, _Listing]
        try:
            async with inactivity_timeout(seconds):
                if isinstance(backend, ListsPending):
                    listings = await list_pending(backend, groups, new_scan, seconds=None)
                else:
                    listings = await self._count_pending(backend, groups)
        except TimeoutError:
            return dict.fromkeys(groups, UnknownBacklog(f"the broker did not report its backlog within {seconds:g} s"))
        except ConfigurationError as error:
            return dict.fromkeys(
                groups, UnknownBacklog(f"the broker did not report its backlog: {error}", is_permanent=True)
            )
        except BrokerUnavailable as error:
            return dict.fromkeys(groups, UnknownBacklog(f"the broker did not report its backlog: {error}"))

        return {key: self._interpret(backend, key[0], listings.get(key)) for key in groups}

    async def _count_pending(self, backend: Backend, groups: Sequence[TopicGroup]) -> Mapping[TopicGroup, _Listing]:
        specs = [
            replace(self._specs.get(topic) or TopicSpec(topic), groups=(GroupSpec(group),)) for topic, group in groups
        ]
        async with open_group_reader(backend, specs) as read_groups:
            statuses = await read_groups()

        if statuses is None:
            return dict.fromkeys(
                groups, UnknownBacklog(f"backend '{backend.name}' does not report consumer lag", is_permanent=True)
            )
        return {(status.topic, status.group): _listing_of(status) for status in statuses}

    def _interpret(self, backend: Backend, topic: str, listing: _Listing | None) -> Backlog | UnknownBacklog:
        if isinstance(listing, str):
            return UnknownBacklog(listing)
        if isinstance(listing, UnknownBacklog):
            return listing
        if listing is not None:
            return _backlog_of(listing)

        if topic not in self._specs:
            return _describe_unknown_topic(topic)
        if not backend.capabilities.shared_between_processes:
            return UnknownBacklog(
                "the broker is in the memory of another process; use a broker in a file or on a server",
                is_permanent=True,
            )
        return UNDECLARED


def _describe_unknown_topic(topic: str) -> UnknownBacklog:
    return UnknownBacklog(
        f"this application does not know which broker has topic '{topic}'; define the topic in it", is_permanent=True
    )


def _listing_of(status: GroupStatus) -> _Listing:
    if not status.unfinished and "unfinished" in status.estimates:
        return UnknownBacklog("the broker reports only an estimate of the group's lag", is_permanent=True)
    return PendingListing(unlisted=status.unfinished)


def _backlog_of(listing: PendingListing) -> Backlog:
    return Backlog(
        pending_ids=frozenset(listing.ids),
        retrying_ids=frozenset(listing.retrying_ids),
        unlisted=listing.unlisted,
        unlisted_retries=listing.unlisted_retries,
        max_unlisted=listing.max_unlisted,
    )
