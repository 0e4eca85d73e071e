"""Finds out what the groups of a topic have not finished on one broker."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from typing import cast

from reliamq.brokers import open_group_reader
from reliamq.parts.pending import TopicGroup
from reliamq.runtime.text import describe_duration
from reliamq.spi import (
    Backend,
    BrokerUnavailable,
    GroupSpec,
    GroupStatus,
    ListsPending,
    PendingListing,
    ScansPending,
    TopicSpec,
)

__all__ = ["describe_lag", "list_ordered", "list_pending", "read_lag"]

TIMEOUT_SECONDS = 60.0


async def list_pending(
    backend: Backend, groups: Sequence[TopicGroup], *, is_complete: bool = False
) -> Mapping[TopicGroup, PendingListing | str]:
    """Call `ListsPending.list_pending` with a timeout. With `is_complete`, a long backlog is listed too."""
    if not groups:
        return {}

    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            if is_complete and isinstance(backend, ScansPending):
                return await backend.scan_pending(groups, PendingListing)
            return await cast("ListsPending", backend).list_pending(groups)
    except TimeoutError as error:
        raise BrokerUnavailable(backend.url, "it did not list the pending messages in time") from error


async def list_ordered(backend: Backend, topic: str, group: str) -> set[str] | None:
    """Return the ids of a group's messages that later ones must not overtake, or None if they are unknown now."""
    listing = (await list_pending(backend, [(topic, group)], is_complete=True)).get((topic, group), PendingListing())
    if isinstance(listing, str) or listing.unlisted:
        return None
    return listing.ids - listing.deferred_ids


async def read_lag(backend: Backend, groups: Mapping[str, Collection[str]]) -> Sequence[GroupStatus]:
    """Return the status of these groups of each topic."""
    specs = [TopicSpec(topic, tuple(map(GroupSpec, sorted(names)))) for topic, names in groups.items() if names]
    if not specs:
        return ()

    async with open_group_reader(backend, specs) as read:
        return await read() or ()


def describe_lag(status: GroupStatus) -> str:
    """Describe a group that delays a barrier."""
    seconds = status.oldest_seconds
    age = "" if seconds is None else f", the oldest for {describe_duration(round(seconds))}"
    return f"group '{status.group}' must first catch up: {status.unfinished:,} pending{age}"
