"""Determines a topic's *active broker*: the one broker of a migration whose route for the topic is not closed.

Each broker is the authority on its own route. A cutover first closes one route and then opens the other, so any process
can finish it. The same holds for the first routes, when a migration begins.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import permutations

from reliamq.deployment.registry.entries import Phase, Role, Route
from reliamq.deployment.registry.snapshot import Snapshot
from reliamq.deployment.registry.watcher import Watcher
from reliamq.spi import ConfigurationError

__all__ = ["Side", "assign_active_broker", "find_active_broker", "next_write", "open_successor"]

MAX_WRITES = 4


@dataclass(frozen=True, slots=True)
class Side:
    """What one broker of a migration says about a topic."""

    identity: str
    url: str
    topic: str
    snapshot: Snapshot

    @property
    def route(self) -> Route | None:
        return self.snapshot.route_of(self.topic)

    def points_to(self, other: Side) -> bool:
        """Return whether this route is closed in favor of the other broker. That may have been wiped since."""
        route = self.route
        if route is None or route.phase != Phase.CLOSED:
            return False
        return route.successor == other.identity or route.successor_url == other.url

    def closed_for(self, other: Side, epoch: int) -> Route:
        """Return this route, closed in favor of the other broker."""
        return replace(
            self.route or Route(), phase=Phase.CLOSED, epoch=epoch, successor=other.identity, successor_url=other.url
        )


def find_active_broker(watchers: Sequence[Watcher], topic: str) -> Watcher | None:
    """Return the broker to which a topic belongs according to the known snapshots, if they tell."""
    if len(watchers) == 1:
        return watchers[0]

    candidates = [
        (route.epoch, watcher)
        for watcher in watchers
        if (route := watcher.route_of(topic)) is not None and route.phase != Phase.CLOSED
    ]
    if candidates:
        return max(candidates, key=lambda candidate: candidate[0])[1]

    # A migration that begins while one broker is down must not stop publishing to the one that was in use
    for watcher, other in permutations(watchers):
        snapshot = watcher.snapshot
        is_alone = other.error is not None and other.route_of(topic) is None
        if is_alone and snapshot is not None and topic not in snapshot.routes and _used_at(snapshot, topic) > -math.inf:
            return watcher
    return None


def next_write(target: Side, source: Side) -> tuple[Side, Route] | None:
    """Return the write that brings the two routes closer to one open and one closed route, if any is needed."""
    for side, other in permutations((target, source)):
        if (route := open_successor(side, other)) is not None:
            return other, route

    if target.route is None and _has_replaced(target, source) and not _is_closed(source):
        return source, source.closed_for(target, 0 if source.route is None else source.route.epoch + 1)
    if target.route is None and source.route is None:
        return target, target.closed_for(source, 0)

    candidates = [
        (side.route.epoch, side.identity, side) for side in (target, source) if side.route and not _is_closed(side)
    ]
    if not candidates:
        return None

    # After a restore, both may be open
    epoch, _, active = max(candidates, key=lambda found: found[:2])
    other = source if active is target else target
    return None if other.points_to(active) else (other, other.closed_for(active, epoch))


def open_successor(closed: Side, successor: Side) -> Route | None:
    """Return the route that a broker must get because the other one has closed in its favor, or None."""
    route = closed.route
    if route is None or not closed.points_to(successor):
        return None

    known = successor.route
    drained = tuple(identity for identity in route.drained if identity not in (closed.identity, successor.identity))
    opened = Route(Phase.OPEN, route.epoch, partitions=0 if known is None else known.partitions, drained=drained)
    if known is None or known.epoch < route.epoch:
        return opened

    # Two processes with exchanged settings have begun at the same moment
    is_tie = successor.points_to(closed) and known.epoch == route.epoch and successor.identity < closed.identity
    return replace(opened, epoch=route.epoch + 1) if is_tie else None


def _is_closed(side: Side) -> bool:
    return side.route is not None and side.route.phase == Phase.CLOSED


def _has_replaced(target: Side, source: Side) -> bool:
    """Return whether the topic's services had already changed to the new broker before they set `previous_broker`."""
    topic = target.topic
    if any(
        topic in registration.topics and registration.role != Role.SOURCE
        for registration in source.snapshot.live_registrations()
    ):
        return False
    return _used_at(target.snapshot, topic) > _used_at(source.snapshot, topic)


def _used_at(snapshot: Snapshot, topic: str) -> float:
    """Return when a process without `previous_broker` last used a topic on this broker."""
    entries = snapshot.registrations.values()
    times = (entry.written_at for entry in entries if entry.value.role == Role.ONLY and topic in entry.value.topics)
    return max(times, default=-math.inf)


async def assign_active_broker(target: Watcher, source: Watcher, topic: str) -> None:
    """Write the routes that a topic lacks, or finish its cutover. Raises the errors of either broker."""
    for _ in range(MAX_WRITES):
        sides = {watcher: await _side_of(watcher, topic) for watcher in (target, source)}
        require_distinct(sides[target].identity, sides[source].identity)

        write = next_write(sides[target], sides[source])
        if write is None:
            return

        side, route = write
        stored = side.snapshot.routes.get(topic)
        watcher = target if side is sides[target] else source
        await watcher.write_route(topic, route, 0 if stored is None else stored.revision)


async def _side_of(watcher: Watcher, topic: str) -> Side:
    identity = watcher.identity or await watcher.read_identity()
    return Side(identity, watcher.backend.url, topic, watcher.snapshot or await watcher.refresh())


def require_distinct(target_identity: str, source_identity: str) -> None:
    """Raise ConfigurationError if both settings lead to the same broker."""
    if target_identity == source_identity:
        raise ConfigurationError(
            "broker and previous_broker lead to the same broker; a new host name or password needs no migration, so "
            "remove previous_broker"
        )
