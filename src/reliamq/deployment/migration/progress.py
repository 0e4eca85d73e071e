"""Reads the progress of a migration for `reliamq status`, without changing it."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import cast

from reliamq.brokers.backlog import read_lag
from reliamq.deployment.migration.backlog import describe_lag
from reliamq.deployment.migration.barrier import LEASE_WAIT
from reliamq.deployment.migration.leftovers import describe_pending, find_dead_letters
from reliamq.deployment.migration.moved import describe_moved
from reliamq.deployment.migration.readiness import Readiness
from reliamq.deployment.migration.routing import require_distinct
from reliamq.deployment.registry.entries import Phase, Role, Route
from reliamq.deployment.registry.snapshot import Snapshot, read_snapshot
from reliamq.monitoring.migration import MigrationStatus, TopicMigration
from reliamq.runtime.errors import summarize_error
from reliamq.spi import Backend, GroupListing, KeepsMetadata, KnowsIdentity, ListsGroups, ReliamqError

__all__ = ["read_progress"]

TIMEOUT_SECONDS = 30.0
STUCK_SECONDS = 5.0
"""A group whose oldest message is older than this is shown as the reason for waiting."""

NO_COORDINATOR = "no worker or relay is running with both settings; start one"
SOON = f"the cutover, which is announced for {LEASE_WAIT}"
NOT_CONFIRMED = "a worker or a relay to confirm that nothing is left on the previous broker"


async def read_progress(target: Backend, source: Backend, topics: Collection[str]) -> MigrationStatus:
    """Return the progress of these topics, or of all if there are none. Errors are part of the result."""
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            return await _read(target, source, topics)
    except (ReliamqError, OSError) as error:
        unknown = dict.fromkeys(sorted(topics), TopicMigration("unknown"))
        return MigrationStatus(target.url, source.url, unknown, [f"not checked: {summarize_error(error)}"])


async def _read(target: Backend, source: Backend, own_topics: Collection[str]) -> MigrationStatus:
    new = await read_snapshot(cast("KeepsMetadata", target))
    old = await read_snapshot(cast("KeepsMetadata", source))
    topics = sorted(own_topics or old.routes)

    # Reading an identity may store it, so that waits until a process has started with these settings
    if not new.registrations and not new.routes:
        waiting = dict.fromkeys(topics, TopicMigration("waiting", [NO_COORDINATOR]))
        return MigrationStatus(target.url, source.url, waiting, [] if topics else [NO_COORDINATOR])

    target_identity = await cast("KnowsIdentity", target).read_identity()
    source_identity = await cast("KnowsIdentity", source).read_identity()
    require_distinct(target_identity, source_identity)

    listings = await cast("ListsGroups", source).list_groups(topics)
    moved = {topic: listings[topic] for topic in topics if _is_active(new, topic) and not _is_active(old, topic)}
    staying = {topic: listings[topic] for topic in topics if topic not in moved}
    readiness = Readiness(new, old, target_identity)

    progress = await _read_staying(source, staying, readiness) | await _read_moved(source, moved, new, source_identity)
    ordered = {topic: progress[topic] for topic in topics}
    return MigrationStatus(target.url, source.url, ordered, notes=list(readiness.notes(topics)))


def _is_active(snapshot: Snapshot, topic: str) -> bool:
    route = snapshot.route_of(topic)
    return route is not None and route.phase != Phase.CLOSED


async def _read_staying(
    source: Backend, listings: Mapping[str, GroupListing], readiness: Readiness
) -> dict[str, TopicMigration]:
    lag = await read_lag(source, {topic: listing.names for topic, listing in listings.items()})
    progress = {}

    for topic, listing in listings.items():
        route = readiness.source.route_of(topic) or Route()
        if route.phase == Phase.CLOSED and route.successor != readiness.target_identity:
            progress[topic] = TopicMigration("unknown", [describe_moved(topic, route, source.url, None)])
        elif route.phase != Phase.OPEN:
            progress[topic] = TopicMigration("switching")
        else:
            behind = [
                describe_lag(status)
                for status in lag
                if status.topic == topic and (status.oldest_seconds or 0) > STUCK_SECONDS
            ]
            reasons = [*readiness.of_services(topic), *readiness.of_groups(topic, listing)]
            fallback = SOON if _is_coordinated(readiness.target, topic) else NO_COORDINATOR
            progress[topic] = TopicMigration("waiting", reasons or behind or [fallback])

    return progress


async def _read_moved(
    source: Backend, listings: Mapping[str, GroupListing], new: Snapshot, source_identity: str
) -> dict[str, TopicMigration]:
    if not listings:
        return {}

    reasons = await describe_pending(source, listings)
    async with source.dead_letters() as store:
        dead_letters = Counter(record.message.topic for record in await find_dead_letters(store, listings))

    progress = {}
    for topic in listings:
        if dead_letters[topic]:
            reasons[topic].append(f"{dead_letters[topic]:,} dead letters are being moved to the new broker")

        is_confirmed = source_identity in (new.route_of(topic) or Route()).drained
        fallback: Sequence[str] = (
            () if is_confirmed else [NOT_CONFIRMED if _is_coordinated(new, topic) else NO_COORDINATOR]
        )
        waiting_for = reasons[topic] or fallback
        progress[topic] = TopicMigration("draining" if waiting_for else "done", waiting_for)

    return progress


def _is_coordinated(new: Snapshot, topic: str) -> bool:
    return any(
        registration.role == Role.TARGET and topic in registration.topics for registration in new.live_registrations()
    )
