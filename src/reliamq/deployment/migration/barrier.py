"""Stops all publishers of a topic, in every service, until its groups have finished the earlier messages.

    open ──► announced ──► holding ──► closed                (a migration)
      ▲          │            │   └──► resizing ──► open     (added partitions)
      └──────────┴────────────┘ a timeout

Before the announcement, the open route gets a `Plan`, and keeps it until no attempt has been made for a few minutes.

Each arrow is a compare-and-set of the topic's route. So any process may end a hold that has timed out, and a
coordinator that has stalled can no longer switch. `tests/system/models/cutover.pml` checks this protocol.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import cast

import anyio

from reliamq.brokers.backlog import read_lag
from reliamq.deployment.migration.backlog import list_ordered
from reliamq.deployment.registry.entries import Phase, Plan, Route
from reliamq.deployment.registry.snapshot import Observed
from reliamq.deployment.registry.watcher import EXTENDED_LEASE_SECONDS, LONG_LEASE_SECONDS, SHORT_LEASE_SECONDS, Watcher
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.tasks import background_tasks, run_concurrently
from reliamq.spi import ListsGroups, ReliamqError

__all__ = ["LEASE_WAIT", "Barrier", "has_timed_out", "is_premature", "reopened"]

logger = logging.getLogger("reliamq.deployment")

CLOCK_RATE_MARGIN = 1.05
MAX_LAG = 10_000
"""A longer backlog is not even listed."""
MAX_REHEARSAL_SECONDS = 60.0
MIN_HOLD_SECONDS = 10.0
RELEASE_SECONDS = 5.0
DRAIN_POLL_SECONDS = 0.1
REHEARSAL_POLL_SECONDS = 1.0

GRACE_SECONDS = 5.0
"""Other processes end a hold this long after its own coordinator should have."""
MAX_PLANNED_SECONDS = 300.0
MAX_ANNOUNCED_SECONDS = 45.0
MAX_RESIZING_SECONDS = 60.0

LEASE_WAIT = "about two minutes, until any publisher that cannot reach the metadata has stopped"


class Barrier:
    """One attempt to drain a topic. A step returns False if it was too slow, or another process has changed the route.

    Its methods raise the errors of the broker. Call `release` in any case.
    """

    def __init__(self, watcher: Watcher, topic: str) -> None:
        self._watcher = watcher
        self._topic = topic
        self._hold_seconds = MIN_HOLD_SECONDS
        self._written: Observed[Route] | None = None
        self._in_doubt: Route | None = None  # its write has failed or was cancelled, and may have taken effect

    @property
    def route(self) -> Route:
        """The route that this barrier wrote last, or whose plan it continues."""
        return Route() if self._written is None else self._written.value

    async def rehearse(self) -> bool:
        """Wait for the messages that are pending now, without a hold, to learn how long a hold would take.

        A backlog, a paused group or a blocked key thus delays the change, instead of stopping the topic for all groups.
        """
        started = time.monotonic()
        groups = await self._list_groups()
        lag = await read_lag(self._watcher.backend, {self._topic: groups})
        if any(status.unfinished - status.retrying > MAX_LAG for status in lag):
            return False

        with anyio.move_on_after(MAX_REHEARSAL_SECONDS):
            await self._wait_for_pending(groups, REHEARSAL_POLL_SECONDS)
            self._hold_seconds = max(MIN_HOLD_SECONDS, 2 * (time.monotonic() - started))
            return True
        return False

    async def announce(self, rehearse: Callable[[], Awaitable[bool]] | None = None) -> bool:
        """Tell the publishers to expect a hold, and wait until none of them relies on a long or an extended lease.

        Args:
            rehearse: Runs between the plan and the announcement, because an earlier rehearsal is outdated by then.
        """
        if not await self._plan():
            return False
        if rehearse is not None and not await rehearse():
            return False
        if not await self.advance(replace(self.route, phase=Phase.ANNOUNCED, plan=Plan.READY)):
            return False

        await self._outlast(LONG_LEASE_SECONDS)
        return True

    async def hold(self) -> bool:
        """Stop the publishers."""
        return await self.advance(replace(self.route, phase=Phase.HOLDING, hold_seconds=self._hold_seconds))

    @asynccontextmanager
    async def holding(self) -> AsyncIterator[bool]:
        """Stop the publishers for as long as the block takes. Yield False if another process is changing the route."""

        async def renew() -> None:
            while self._written is not None:
                await asyncio.sleep(self._hold_seconds / 3)
                async with writing:
                    await self.hold()

        writing = asyncio.Lock()  # after a cancelled renewal, the revision for the release would be unknown
        try:
            if not (await self.announce() and await self.hold()):
                yield False
                return

            await self._outlast(SHORT_LEASE_SECONDS)
            async with background_tasks(renew()):
                yield True
                await writing.acquire()
        finally:
            await self.release()

    async def wait_until_drained(self) -> bool:
        """Wait until every message that was published before the hold is finished, or is in a non-blocking retry."""
        with anyio.move_on_after(self._hold_seconds):
            groups = await self._list_groups()
            await self._outlast(SHORT_LEASE_SECONDS)
            await self._wait_for_pending(groups, DRAIN_POLL_SECONDS)
            return True
        return False

    async def advance(self, route: Route) -> bool:
        """Replace the route that this barrier wrote last."""
        return self._written is not None and await self._write(route, self._written.revision)

    async def release(self) -> None:
        """Let the publishers continue, unless the topic has switched. If that fails, another process does it later."""
        with anyio.move_on_after(RELEASE_SECONDS, shield=True):
            try:
                if self._in_doubt is not None:
                    entry = (await self._watcher.refresh()).routes.get(self._topic)
                    if entry is not None and entry.value == self._in_doubt:
                        self._written = entry

                if self.route.phase in (Phase.ANNOUNCED, Phase.HOLDING):
                    await self.advance(reopened(self.route))
            except ReliamqError as error:
                logger.warning("topic '%s' is held until that times out: %s", self._topic, summarize_error(error))

    async def _plan(self) -> bool:
        """Wait until no publisher relies on an extended lease."""
        entry = (await self._watcher.refresh()).routes.get(self._topic)
        if entry is not None and entry.value.phase != Phase.OPEN:
            return False

        self._written = entry  # the coordinators of several services share one plan
        if self.route.plan == Plan.NONE:
            await self._write(replace(self.route, plan=Plan.WAITING), 0 if entry is None else entry.revision)
        if self.route.plan == Plan.WAITING:
            await self._outlast(EXTENDED_LEASE_SECONDS)
        return self._written is not None

    async def _write(self, route: Route, revision: int) -> bool:
        self._in_doubt = route
        is_written = await self._watcher.write_route(self._topic, route, revision)
        self._in_doubt = None

        snapshot = self._watcher.snapshot
        entry = None if snapshot is None else snapshot.routes.get(self._topic)

        self._written = entry if is_written and entry is not None and entry.value == route else None
        return self._written is not None

    async def _outlast(self, lease_seconds: float) -> None:
        """Wait until each lease of this length that began before the last write has expired."""
        written_before = time.monotonic() if self._written is None else self._written.seen_at
        await asyncio.sleep(written_before + lease_seconds * CLOCK_RATE_MARGIN - time.monotonic())

    async def _list_groups(self) -> Collection[str]:
        listings = await cast("ListsGroups", self._watcher.backend).list_groups([self._topic])
        return listings[self._topic].names

    async def _wait_for_pending(self, groups: Collection[str], poll_seconds: float) -> None:
        await run_concurrently(self._wait_for_group(group, poll_seconds) for group in groups)

    async def _wait_for_group(self, group: str, poll_seconds: float) -> None:
        """Wait for the first listed messages only, because non-blocking retries may keep becoming due."""
        remaining: set[str] | None = None
        while True:
            if (pending := await list_ordered(self._watcher.backend, self._topic, group)) is not None:
                remaining = pending if remaining is None else remaining & pending
                if not remaining:
                    return
            await asyncio.sleep(poll_seconds)


def reopened(route: Route) -> Route:
    """Return a route after its hold was given up, or else its plan."""
    plan = Plan.NONE if route.phase == Phase.OPEN else route.plan
    return replace(route, phase=Phase.OPEN, hold_seconds=0.0, plan=plan)


def is_premature(watcher: Watcher, topic: str, route: Route) -> bool:
    """Return whether a version up to 0.4 is about to hold a topic on which a publisher may have an extended lease."""
    is_unplanned = route.phase in (Phase.ANNOUNCED, Phase.HOLDING) and route.plan != Plan.READY
    return is_unplanned and watcher.unsettled_seconds(topic) < EXTENDED_LEASE_SECONDS * CLOCK_RATE_MARGIN


def has_timed_out(entry: Observed[Route]) -> bool:
    """Return whether the coordinator of a change has probably crashed. A wrong answer only costs an attempt."""
    limits: dict[str, float] = {
        Phase.ANNOUNCED: MAX_ANNOUNCED_SECONDS,
        Phase.HOLDING: entry.value.hold_seconds + GRACE_SECONDS,
        Phase.RESIZING: MAX_RESIZING_SECONDS,
    }
    if entry.value.plan != Plan.NONE:
        limits[Phase.OPEN] = MAX_PLANNED_SECONDS
    return entry.value.phase in limits and time.monotonic() - entry.written_at > limits[entry.value.phase]
