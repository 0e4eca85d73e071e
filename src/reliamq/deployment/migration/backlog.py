"""Finds and describes the part of a backlog that a barrier waits for."""

from __future__ import annotations

from reliamq.brokers.backlog import list_pending
from reliamq.runtime.text import describe_duration
from reliamq.spi import (
    Backend,
    GroupStatus,
    PendingListing,
)

__all__ = ["describe_lag", "list_ordered"]


async def list_ordered(backend: Backend, topic: str, group: str) -> set[str] | None:
    """Return the ids of a group's messages that later ones must not overtake, or None if they are unknown now."""
    listing = (await list_pending(backend, [(topic, group)], PendingListing)).get((topic, group), PendingListing())
    if isinstance(listing, str) or listing.unlisted:
        return None
    return listing.ids - listing.deferred_ids


def describe_lag(status: GroupStatus) -> str:
    """Describe a group that delays a barrier."""
    seconds = status.oldest_seconds
    age = "" if seconds is None else f", the oldest for {describe_duration(round(seconds))}"
    return f"group '{status.group}' must first catch up: {status.unfinished:,} pending{age}"
