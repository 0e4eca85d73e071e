"""Asks the brokers which consumer groups a topic has, including those of other services."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from reliamq.brokers.contract import Brokers
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.inactivity import inactivity_timeout
from reliamq.runtime.tasks import gather_all
from reliamq.spi import Backend, ConfigurationError, GroupListing, ListsGroups, ReliamqError, TopicSpec, return_topic

__all__ = [
    "BACKFILL_PREFIX",
    "LEFT_BY_BACKFILL",
    "Unavailable",
    "UncheckedGroup",
    "describe_unchecked",
    "find_other_groups",
    "list_broker_groups",
    "list_groups",
    "unlisted_groups",
]

TIMEOUT_SECONDS = 10.0
SECONDS_PER_TOPIC = 0.2
"""Each topic adds this much to the timeout."""
OTHER_APPLICATION = "this application does not declare the group; see the service that runs it"
BACKFILL_PREFIX = "reliamq.backfill."
"""Starts the name of the temporary group through which a backfill reads a topic."""
LEFT_BY_BACKFILL = "a temporary group; if its backfill was killed, run that again, or use 'reliamq groups remove'"


@dataclass(frozen=True, slots=True)
class UncheckedGroup:
    """A consumer group that a result does not cover.

    Attributes:
        topic: The name of the topic.
        group: The name of the group, or None if the topic may have groups whose names are unknown.
        reason: Why it is not covered, and how to fix that.
    """

    topic: str
    group: str | None
    reason: str


class Unavailable(GroupListing):
    """A listing that is empty because of an outage, so that a later one may succeed."""


async def list_groups(brokers: Brokers, topics: Iterable[str]) -> Mapping[str, GroupListing]:
    """Return the groups of each topic. If a broker cannot list them, the listing is incomplete and says why.

    The temporary groups of backfills are left out, so that nothing records them or expects them to handle messages.
    """
    return {
        topic: replace(listing, names=frozenset(name for name in listing.names if not name.startswith(BACKFILL_PREFIX)))
        for topic, listing in (await _list_all(brokers, topics)).items()
    }


async def _list_all(brokers: Brokers, topics: Iterable[str]) -> Mapping[str, GroupListing]:
    listings: dict[str, GroupListing] = {}
    backends = brokers.backends()
    topics_by_backend = defaultdict[int, list[str]](list)

    for topic in topics:
        if (backend := brokers.backend_for(topic)) in backends:
            topics_by_backend[backends.index(backend)].append(topic)
        else:
            listings |= _failed([topic], "this application does not know the topic's broker; define the topic in it")

    requests = [list_broker_groups(backends[index], names) for index, names in topics_by_backend.items()]
    for found in await gather_all(requests):
        listings |= found
    return listings


async def list_broker_groups(backend: Backend, topics: Sequence[str]) -> Mapping[str, GroupListing]:
    """Like `list_groups`, for one broker, and with the temporary groups."""
    if not isinstance(backend, ListsGroups):
        return _failed(topics, f"backend '{backend.name}' does not list consumer groups")

    seconds = TIMEOUT_SECONDS + SECONDS_PER_TOPIC * len(topics)
    try:
        async with inactivity_timeout(seconds):
            return await _list_permitted(backend, topics)
    except TimeoutError:
        return dict.fromkeys(
            topics, Unavailable(incomplete_reason=f"the broker did not respond within {seconds:.0f} s")
        )
    except (ReliamqError, OSError) as error:
        return dict.fromkeys(topics, Unavailable(incomplete_reason=summarize_error(error)))


async def _list_permitted(backend: ListsGroups, topics: Sequence[str]) -> Mapping[str, GroupListing]:
    try:
        return await backend.list_groups(topics)
    except ConfigurationError as error:
        if len(topics) == 1:
            return _failed(topics, summarize_error(error))

    # The user may lack a permission for only some of the topics
    return {topic: (await _list_permitted(backend, [topic]))[topic] for topic in topics}


def _failed(topics: Sequence[str], reason: str) -> Mapping[str, GroupListing]:
    return dict.fromkeys(topics, GroupListing(incomplete_reason=reason))


def unlisted_groups(topic: str, listing: GroupListing) -> Sequence[UncheckedGroup]:
    """Return one entry for the groups that a listing may lack, or none if it is complete."""
    if listing.incomplete_reason is None:
        return []
    return [UncheckedGroup(topic, None, f"the list of groups is incomplete: {listing.incomplete_reason}")]


async def find_other_groups(brokers: Brokers, specs: Sequence[TopicSpec]) -> Sequence[UncheckedGroup]:
    """Return the groups that these topics have or may have on their brokers, besides those in `specs`."""
    return_topics = {return_topic(spec.name) for spec in specs if spec.foreign is not None}  # with the same groups
    declared = {spec.name: {group.name for group in spec.groups} for spec in specs if spec.name not in return_topics}
    listings = await _list_all(brokers, declared)

    others: list[UncheckedGroup] = []
    for topic, names in declared.items():
        others += [
            UncheckedGroup(topic, name, LEFT_BY_BACKFILL if name.startswith(BACKFILL_PREFIX) else OTHER_APPLICATION)
            for name in sorted(listings[topic].names - names)
        ]
        others += unlisted_groups(topic, listings[topic])
    return others


def describe_unchecked(unchecked: Iterable[UncheckedGroup]) -> Sequence[str]:
    """Return a line for each reason, which starts with the groups and topics to which it applies."""
    subjects = defaultdict[str, list[str]](list)
    for entry in unchecked:
        group = "" if entry.group is None else f"group '{entry.group}' of "
        subjects[entry.reason].append(f"{group}topic '{entry.topic}'")
    return [f"{', '.join(names)}: {reason}" for reason, names in subjects.items()]
