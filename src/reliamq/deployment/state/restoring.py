"""Declares the remembered groups on a new or wiped broker, so that they miss no message (C9)."""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence
from dataclasses import replace

from reliamq.deployment.state.group_tags import read_tags
from reliamq.deployment.state.observation import Observation
from reliamq.deployment.state.records import DeploymentState
from reliamq.runtime.errors import summarize_error
from reliamq.spi import GroupListing, GroupSpec, ReliamqError, TopicSpec
from reliamq.topics.groups import GroupKey

__all__ = ["describe_groups", "find_retired", "restore_groups"]

logger = logging.getLogger("reliamq.deployment")


async def find_retired(state: DeploymentState, seen: Observation, groups: Collection[GroupKey]) -> set[GroupKey]:
    """Return those of the groups that a command has deleted from a broker since they were recorded."""
    if not groups:
        return set()

    try:
        tags = await read_tags(seen.backend)
    except ReliamqError as error:  # an unwanted group does less harm than a missing one
        logger.debug("cannot read the retired groups from %s: %s", seen.url, summarize_error(error))
        return set()

    return {
        (topic, name)
        for topic, name in groups
        if tags.of(topic).removed.get(name, 0.0) > state.topics[topic].groups[name].since
    }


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
