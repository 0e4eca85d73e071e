"""Observes which messages a consumer group may still receive.

A backend with `ListsPending` lists the ids of these messages. Any other reports at most its consumer lag, which proves
that a message is gone only if the lag is zero.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, replace

from reliamq.brokers import Brokers, open_group_reader
from reliamq.parts.pending import TopicGroup
from reliamq.spi import (
    Backend,
    BrokerUnavailable,
    ConfigurationError,
    GroupSpec,
    GroupStatus,
    ListsPending,
    PendingListing,
    TopicSpec,
)

__all__ = ["Backlog", "BacklogReader", "open_backlog"]

TIMEOUT_SECONDS = 20.0
SECONDS_PER_GROUP = 2.0
"""Each group adds this much to the timeout."""


@dataclass(frozen=True, slots=True)
class Backlog:
    """What a group may still receive from one topic, observed after `BacklogReader.read` was called.

    Attributes:
        total: The number of messages that are pending, in flight or waiting for a retry. Zero is never an estimate.
        oldest_seconds: Infinite if the broker could not list the backlog, so that any message may be in it. Otherwise
            0, and `hidden` counts the whole backlog.
        hidden: An upper bound of the number of pending messages that `oldest_seconds` does not cover.
        hidden_ids: The ids of all these messages, or None if the broker cannot list some non-blocking retries.
        is_declared: False if the broker has no such group, so that nothing is pending.
        pending_ids: The ids that are known to be in the backlog, even if the list is incomplete.
        retrying_ids: Those of `pending_ids` that have had a failed attempt.
    """

    total: int
    oldest_seconds: float
    hidden: int
    hidden_ids: frozenset[str] | None
    is_declared: bool
    pending_ids: frozenset[str] = frozenset()
    retrying_ids: frozenset[str] = frozenset()


UNDECLARED = Backlog(0, 0.0, 0, frozenset(), is_declared=False)


class BacklogReader:
    """Reads backlogs from an application's brokers. Each read has its own connections, and nothing is cached."""

    def __init__(self, brokers: Brokers, specs: Sequence[TopicSpec]) -> None:
        self._brokers = brokers
        self._specs = {spec.name: spec for spec in specs}

    async def read(self, groups: Collection[TopicGroup]) -> Mapping[TopicGroup, Backlog | str]:
        """Return the backlog of each (topic, group), or the reason why it is unknown. They may be another service's."""
        backlogs: dict[TopicGroup, Backlog | str] = {}
        backends = self._brokers.backends()
        by_backend = defaultdict[int, list[TopicGroup]](list)

        for topic, group in dict.fromkeys(groups):
            backend = self._brokers.backend_for(topic)
            if topic in self._specs and self._specs[topic].foreign is not None:
                backlogs[topic, group] = f"topic '{topic}' is external, so its messages cannot be traced by id"
            elif backend not in backends:
                backlogs[topic, group] = _describe_unknown_topic(topic)
            else:
                by_backend[backends.index(backend)].append((topic, group))

        reads = [self._read_broker(backends[index], its_groups) for index, its_groups in by_backend.items()]
        for found in await asyncio.gather(*reads):
            backlogs.update(found)
        return backlogs

    async def _read_broker(self, backend: Backend, groups: Sequence[TopicGroup]) -> Mapping[TopicGroup, Backlog | str]:
        seconds = TIMEOUT_SECONDS + SECONDS_PER_GROUP * len(groups)
        try:
            async with asyncio.timeout(seconds):
                if isinstance(backend, ListsPending):
                    listings = await backend.list_pending(groups)
                else:
                    listings = await self._count_pending(backend, groups)
        except TimeoutError:
            return dict.fromkeys(groups, f"the broker did not report its backlog within {seconds:g} s")
        except (BrokerUnavailable, ConfigurationError) as error:
            return dict.fromkeys(groups, f"the broker did not report its backlog: {error}")

        return {key: self._interpret(backend, key[0], listings.get(key)) for key in groups}

    async def _count_pending(
        self, backend: Backend, groups: Sequence[TopicGroup]
    ) -> Mapping[TopicGroup, PendingListing | str]:
        specs = [
            replace(self._specs.get(topic) or TopicSpec(topic), groups=(GroupSpec(group),)) for topic, group in groups
        ]
        async with open_group_reader(backend, specs) as read_groups:
            statuses = await read_groups()

        if statuses is None:
            return dict.fromkeys(groups, f"backend '{backend.name}' does not report consumer lag")
        return {(status.topic, status.group): _listing_of(status) for status in statuses}

    def _interpret(self, backend: Backend, topic: str, listing: PendingListing | str | None) -> Backlog | str:
        if isinstance(listing, str):
            return listing
        if listing is not None:
            return _backlog_of(listing)

        if topic not in self._specs:
            return _describe_unknown_topic(topic)
        if not backend.capabilities.shared_between_processes:
            return "the broker is in the memory of another process; use a broker in a file or on a server"
        return UNDECLARED


def _describe_unknown_topic(topic: str) -> str:
    return f"this application does not know which broker has topic '{topic}'; define the topic in it"


def _listing_of(status: GroupStatus) -> PendingListing | str:
    if not status.unfinished and "unfinished" in status.estimates:
        return "the broker reports only an estimate of the group's lag"
    return PendingListing(unlisted=status.unfinished)


def _backlog_of(listing: PendingListing) -> Backlog:
    ids = frozenset(listing.ids)
    return Backlog(
        total=len(ids) + listing.unlisted + listing.unlisted_retries,
        oldest_seconds=math.inf if listing.unlisted else 0.0,
        hidden=len(ids) + listing.unlisted_retries,
        hidden_ids=None if listing.unlisted_retries else ids,
        is_declared=True,
        pending_ids=ids,
        retrying_ids=frozenset(listing.retrying_ids),
    )


def open_backlog(brokers: Brokers, specs: Sequence[TopicSpec]) -> AbstractAsyncContextManager[BacklogReader]:
    """Return a context with a reader, which connects only while it reads."""
    return nullcontext(BacklogReader(brokers, specs))
