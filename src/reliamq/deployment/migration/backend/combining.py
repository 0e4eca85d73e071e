"""Combines what the two brokers of a migration report about the same groups."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from reliamq.brokers import open_group_reader
from reliamq.runtime.tasks import gather_results
from reliamq.spi import Backend, BrokerUnavailable, GroupListing, GroupStatus, PendingListing, TopicSpec

__all__ = ["CombinedStatus", "combine", "combine_groups", "combine_pending"]


COUNTS = frozenset({"unfinished", "oldest_seconds", "retrying", "dead_letters", "members"})


def combine[K, V](results: Iterable[Mapping[K, V]], merge: Callable[[V, V], V]) -> dict[K, V]:
    """Return the union of mappings, with `merge` applied to the values of a shared key."""
    combined: dict[K, V] = {}
    for result in results:
        for key, value in result.items():
            combined[key] = merge(combined[key], value) if key in combined else value
    return combined


def combine_groups(first: GroupListing, second: GroupListing) -> GroupListing:
    return GroupListing(first.names | second.names, first.incomplete_reason or second.incomplete_reason)


def combine_pending(first: PendingListing | str, second: PendingListing | str) -> PendingListing | str:
    if isinstance(first, str):
        return first
    if isinstance(second, str):
        return second

    bounds = [bound for listing in (first, second) if (bound := _max_unlisted(listing)) is not None]
    return PendingListing(
        ids=first.ids | second.ids,
        retrying_ids=first.retrying_ids | second.retrying_ids,
        unlisted=first.unlisted + second.unlisted,
        unlisted_retries=first.unlisted_retries + second.unlisted_retries,
        deferred_ids=first.deferred_ids | second.deferred_ids,
        max_unlisted=sum(bounds) if len(bounds) == 2 else None,
    )


def _max_unlisted(listing: PendingListing) -> int | None:
    if not listing.unlisted and not listing.unlisted_retries:
        return 0
    return listing.max_unlisted


@dataclass(frozen=True, slots=True)
class CombinedStatus:
    """A `reliamq.spi.StatusReader` for two brokers. If one is unavailable, the other's numbers count as estimates."""

    backends: Sequence[Backend]

    async def read(self, topics: Sequence[TopicSpec]) -> Sequence[GroupStatus]:
        results = await gather_results(_read(backend, topics) for backend in self.backends)
        available = [result for result in results if not isinstance(result, BaseException)]
        for result in results:
            if isinstance(result, BaseException) and not (available and isinstance(result, BrokerUnavailable)):
                raise result

        combined = combine(available, _combine_status)
        keys = [(spec.name, group.name) for spec in topics for group in spec.groups]
        statuses = [combined[key] for key in keys if key in combined]
        if len(available) == len(results):
            return statuses
        return [replace(status, estimates=COUNTS, dead_letters=status.dead_letters or None) for status in statuses]


async def _read(backend: Backend, topics: Sequence[TopicSpec]) -> Mapping[tuple[str, str], GroupStatus]:
    async with open_group_reader(backend, topics) as read:
        return {(status.topic, status.group): status for status in await read() or ()}


def _combine_status(first: GroupStatus, second: GroupStatus) -> GroupStatus:
    ages = [status.oldest_seconds for status in (first, second) if status.oldest_seconds is not None]
    dead_letters = [status.dead_letters for status in (first, second) if status.dead_letters is not None]
    return replace(
        first,
        unfinished=first.unfinished + second.unfinished,
        oldest_seconds=max(ages, default=None),
        retrying=first.retrying + second.retrying,
        dead_letters=sum(dead_letters) if len(dead_letters) == 2 else None,
        members=max(first.members, second.members, key=len),  # most workers are a member on both
        estimates=first.estimates | second.estimates,
    )
