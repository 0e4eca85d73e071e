"""Declares the remembered groups on a new or wiped broker, so that they miss no message (C9)."""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence
from dataclasses import replace

from reliamq.group_catalog.observation import Observation
from reliamq.spi import GroupListing, GroupSpec, TopicSpec
from reliamq.topics.groups import GroupKey

__all__ = ["describe_groups", "restore_groups"]

logger = logging.getLogger("reliamq.deployment")


async def restore_groups(seen: Observation, specs: Sequence[TopicSpec], groups: Collection[GroupKey]) -> Observation:
    """Declare groups on a broker, and return its new state. Raises the errors of `reliamq.spi.Storage.declare`."""
    affected = [spec for spec in specs if any(topic == spec.name for topic, _ in groups)]
    listings = dict(seen.listings)
    extended = []

    for spec in affected:
        names = {name for topic, name in groups if topic == spec.name} | {group.name for group in spec.groups}
        # From the earliest message, because another service may have published to this broker already
        extended.append(replace(spec, groups=tuple(map(GroupSpec, sorted(names)))))
        listing = listings[spec.name]
        listings[spec.name] = GroupListing(listing.names | names, listing.incomplete_reason)

    async with seen.backend.storage() as storage:
        await storage.declare(extended)
        await storage.declare(affected)  # a backend repeats its last declaration after a loss, however old that is

    logger.info("%s is new or was wiped, so remembered groups were declared: %s", seen.url, describe_groups(groups))
    return replace(seen, listings=listings)


def describe_groups(groups: Collection[GroupKey]) -> str:
    return ", ".join(f"'{name}' of topic '{topic}'" for topic, name in sorted(groups))
