"""Raises the number of partitions of a live topic, behind the barrier of a migration (M3).

More partitions move keys to other partitions. A key keeps its order only if its earlier messages are finished first.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import replace
from typing import cast

from reliamq.brokers.backlog import read_lag
from reliamq.brokers.composite import CompositeBackend
from reliamq.deployment.migration.backlog import describe_lag
from reliamq.deployment.migration.barrier import LEASE_WAIT, Barrier, reopened
from reliamq.deployment.migration.moved import describe_moved
from reliamq.deployment.registry.entries import Phase, Role, Route
from reliamq.deployment.registry.sessions import has_metadata, open_session
from reliamq.deployment.registry.snapshot import Observed
from reliamq.deployment.registry.watcher import Watcher
from reliamq.spi import AddsPartitions, Backend, ConfigurationError, ListsGroups, ListsPending, NotSupported

__all__ = ["check_repartition", "finish_resizing", "resize_topic"]

RETRY_SECONDS = 2.0
MIGRATING = "topic '{}' is part of a broker migration; finish it and remove previous_broker from every service first"


async def check_repartition(backend: Backend, topic: str, count: int) -> int:
    """Return the topic's present number of partitions. This changes nothing.

    Raises:
        NotSupported: The broker has no partitions, or cannot add any.
        ConfigurationError: The topic cannot get this number now.
        BrokerUnavailable: The broker cannot be reached.
    """
    if isinstance(backend, CompositeBackend):
        raise ConfigurationError(
            f"{MIGRATING.format(topic)}. On the new broker, the topic is created with its option partitions="
        )
    if not isinstance(backend, AddsPartitions):
        raise NotSupported(f"backend '{backend.name}' has no partitions, or cannot add any")
    if not (has_metadata(backend) and isinstance(backend, ListsGroups) and isinstance(backend, ListsPending)):
        raise NotSupported(f"backend '{backend.name}' cannot drain a topic, so added partitions would reorder messages")

    present = (await backend.count_partitions([topic])).get(topic)
    if present is None:
        raise ConfigurationError(f"topic '{topic}' does not exist on the broker; create it with 'reliamq declare'")
    if count < present:
        raise ConfigurationError(f"topic '{topic}' has {present} partitions, and their number cannot be lowered")

    await backend.add_partitions(topic, count, dry_run=True)
    if (reason := (await backend.list_groups([topic]))[topic].incomplete_reason) is not None:
        raise ConfigurationError(f"topic '{topic}' cannot be drained, because its groups are unknown: {reason}")
    return present


async def resize_topic(backend: Backend, topic: str, count: int, seconds: float, report: Callable[[str], None]) -> bool:
    """Give a topic `count` partitions, after `check_repartition`. After an error or a cancellation, call it again.

    Args:
        backend: The topic's broker.
        topic: The name of the topic.
        count: The new number of partitions.
        seconds: No further attempt to drain the topic begins after this time.
        report: Receives a line for each step.

    Returns:
        False if the topic could not be drained, and is unchanged.
    """
    deadline = time.monotonic() + seconds

    async with open_session(backend) as session:
        (watcher,) = session.watchers
        while True:
            await _finish_other_change(watcher, topic)
            if (await cast("AddsPartitions", backend).count_partitions([topic]))[topic] >= count:
                return True
            if await _attempt(watcher, topic, count, report):
                return True

            await _report_lag(backend, topic, report)
            if time.monotonic() >= deadline:
                return False
            await asyncio.sleep(RETRY_SECONDS)


async def _finish_other_change(watcher: Watcher, topic: str) -> None:
    """Complete or cancel what an interrupted command has left behind."""
    snapshot = await watcher.refresh()
    if any(
        registration.role != Role.ONLY and topic in registration.topics
        for registration in snapshot.live_registrations()
    ):
        raise ConfigurationError(MIGRATING.format(topic))

    entry = snapshot.routes.get(topic)
    if entry is None:
        return

    if entry.value.phase == Phase.CLOSED:
        raise ConfigurationError(describe_moved(topic, entry.value, watcher.backend.url, snapshot))
    if entry.value.phase == Phase.RESIZING:
        await finish_resizing(watcher, topic, entry)
    elif entry.value.is_changing:
        await watcher.write_route(topic, reopened(entry.value), entry.revision)


async def _attempt(watcher: Watcher, topic: str, count: int, report: Callable[[str], None]) -> bool:
    barrier = Barrier(watcher, topic)
    report("checking that every group keeps up")
    if not await barrier.rehearse():
        return False

    try:
        report(f"telling the publishers, which takes {LEASE_WAIT}")
        if not (await barrier.announce(barrier.rehearse) and await barrier.hold()):
            return False

        report("holding new messages until the earlier ones are finished")
        if not await barrier.wait_until_drained():
            return False
        if not await barrier.advance(replace(barrier.route, phase=Phase.RESIZING, partitions=count)):
            return False
    finally:
        await barrier.release()

    report("adding the partitions")
    entry = (await watcher.refresh()).routes[topic]
    if entry.value.phase == Phase.RESIZING:
        await finish_resizing(watcher, topic, entry)
    return True


async def finish_resizing(watcher: Watcher, topic: str, entry: Observed[Route]) -> None:
    """Add the partitions that a route asks for, and let the publishers continue. Any process may call this."""
    route = entry.value
    await cast("AddsPartitions", watcher.backend).add_partitions(topic, route.partitions)
    await watcher.write_route(topic, replace(reopened(route), epoch=route.epoch + 1), entry.revision)


async def _report_lag(backend: Backend, topic: str, report: Callable[[str], None]) -> None:
    listing = (await cast("ListsGroups", backend).list_groups([topic]))[topic]
    for status in await read_lag(backend, {topic: listing.names}):
        if status.unfinished:
            report(describe_lag(status) + ("" if status.members else "; it has no worker"))
