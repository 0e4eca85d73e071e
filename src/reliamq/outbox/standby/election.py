"""Decides when a relay is active.

A relay becomes active when it gets a lock. If it keeps failing, it gives the lock up, but keeps trying until other
relays hold all locks. So the relays take turns during an outage of the broker, instead of all becoming active.

A stopping relay releases its lock first, and keeps sending until another relay has had the time to start.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from math import inf

import anyio

from reliamq.database import open_engine
from reliamq.database.pools import shared_engines
from reliamq.database.replies import on_reply
from reliamq.outages import is_outage
from reliamq.outbox.standby.locks import ACTIVE_RELAYS, BehindPooler, RelayLocks
from reliamq.outbox.wakeup.forwarder import Forwarder
from reliamq.runtime.backoff import with_jitter
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.inactivity import inactivity_timeout, note_reply
from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.tasks import background_tasks, run_until
from reliamq.runtime.waits import Reason
from reliamq.settings import TableSettings
from reliamq.telemetry.health import ComponentHealth

__all__ = ["run_when_elected"]

logger = logging.getLogger("reliamq.outbox")

ROUND_SECONDS = 1.0
TIMEOUT_SECONDS = 10.0
HANDOVER_ROUNDS = 3
CLAIM_ROUNDS = 1.5
"""If all locks stay free for this long, no relay is on standby."""
CHECKS_PER_ROUND = 10
TOLERATED_ROUNDS = 20
"""A relay keeps its lock until it has been failing for this long. A successor starts with empty caches and a
full batch, so on a slow broker it would fail too, and no relay would ever get past its first batch.
"""
FAILING_SECONDS = 15.0
"""Failures up to this far apart are one series. That covers a relay's backoff and its next attempt."""
HANDICAP_SECONDS = 60.0
HANDICAP_ROUNDS = 2
"""For `HANDICAP_SECONDS` after a failure, a standby relay leaves a free lock to the others for this many rounds."""

RunRelay = Callable[[anyio.Event, bool], Awaitable[None]]


async def run_when_elected(
    relay: RunRelay, url: str, tables: TableSettings, deployment: str, health: ComponentHealth, stop: anyio.Event
) -> None:
    """Alternate between standby and relaying until `stop` is set. If an election is impossible, only relay.

    Args:
        relay: Relays until its event is set. Its second argument is whether other relays may stand by for it.
        url: The PostgreSQL database.
        tables: The prefix and schema of the outbox.
        deployment: Is equal for relays that can replace each other.
        health: The relay's health.
        stop: Ends the call.
    """
    async with shared_engines.use(url) as shared, open_engine(url, pool_size=1) as own:
        on_reply(own, note_reply)
        locks = RelayLocks(shared.engine, own, tables, deployment)
        election = _Election(locks, health)
        forwarder = Forwarder(shared.engine, url, tables, is_required=True, waits_for_jobs=True)

        async def end_term(has_ended: anyio.Event) -> None:
            await run_until(has_ended, election.serve_term(stop))
            has_ended.set()
            await locks.release()  # a successor need not wait for the last batch

        async def limit_handover(has_ended: anyio.Event) -> None:
            await stop.wait()
            await asyncio.sleep(HANDOVER_ROUNDS * ROUND_SECONDS)
            has_ended.set()

        try:
            while not stop.is_set():
                async with forwarder.running():
                    await run_until(stop, election.wait_until_elected())
                if stop.is_set():
                    return

                has_ended = anyio.Event()
                async with background_tasks(
                    end_term(has_ended), limit_handover(has_ended), name="reliamq relay election"
                ):
                    await relay(has_ended, election.is_possible)
                forwarder.notify()  # the last commits have woken a relay that was stopping
        finally:
            await locks.release()


class _Election:
    def __init__(self, locks: RelayLocks, health: ComponentHealth) -> None:
        self.is_possible = True
        self._locks = locks
        self._health = health
        self._outage_log = OutageLog(logger)

    async def wait_until_elected(self) -> None:
        """Return when the relay must become active."""
        rounds_with_free_lock = 0
        is_announced = False

        while True:
            free = None
            is_candidate = False
            async with self._round():
                free = await self._locks.count_free()
                rounds_with_free_lock = rounds_with_free_lock + 1 if free else 0
                has_handicap = time.monotonic() < self._health.failed_at + HANDICAP_SECONDS
                is_candidate = rounds_with_free_lock > (HANDICAP_ROUNDS if has_handicap else 0)
                if is_candidate:
                    await self._locks.take()

            # If no relay is able to take a lock, the messages must still be sent
            is_needed = is_candidate and free == ACTIVE_RELAYS and rounds_with_free_lock > 1
            if self._locks.is_held or is_needed or not self.is_possible:
                logger.info("the relay of this process is active")
                return

            self._health.waits.replace(Reason.RELAY_OUTAGE if free is None else Reason.RELAY_STANDBY)
            if free == 0 and not is_announced:
                is_announced = True
                logger.info("the relay of this process is on standby, because %d others are active", ACTIVE_RELAYS)
            await asyncio.sleep(with_jitter(ROUND_SECONDS, 0.1))

    async def serve_term(self, stop: anyio.Event) -> None:
        """Hold a lock while the relay works. Return when other relays hold all locks, or after a stop's handover.

        A stop takes effect between two rounds: cancelling a statement would break the connection that holds the lock.
        """
        started_at = time.monotonic()
        failing_since = inf

        while self.is_possible:
            await run_until(stop, asyncio.sleep(ROUND_SECONDS))
            if stop.is_set():
                await self._hand_over()
                return

            now = time.monotonic()
            failed_at = self._health.failed_at if self._health.waits.is_working else now
            is_recent = failed_at > max(started_at, now - FAILING_SECONDS)
            failing_since = min(failing_since, failed_at) if is_recent else inf
            is_failing = failed_at - failing_since >= TOLERATED_ROUNDS * ROUND_SECONDS

            async with self._round():
                if self._locks.is_held:
                    await (self._locks.release() if is_failing else self._locks.renew())
                elif not await self._locks.count_free():
                    return
                elif not is_failing:
                    await self._locks.take()

        await stop.wait()

    async def _hand_over(self) -> None:
        """Release the lock. Return when another relay has been active for a round, or none has claimed a lock."""
        if not self._locks.has_peers or not self._locks.is_held:
            return

        async with self._round():
            await self._locks.unlock()
            claimed_by = time.monotonic() + CLAIM_ROUNDS * ROUND_SECONDS
            while True:
                seconds = await self._locks.longest_held_seconds()
                has_no_standby = seconds is None and time.monotonic() > claimed_by
                if has_no_standby or (seconds or 0.0) >= ROUND_SECONDS:
                    return
                await asyncio.sleep(ROUND_SECONDS / CHECKS_PER_ROUND)

    @asynccontextmanager
    async def _round(self) -> AsyncIterator[None]:
        """Handle the errors of the block. An outage activates no relay, which would only need more connections."""
        try:
            async with inactivity_timeout(TIMEOUT_SECONDS):
                yield
        except Exception as error:
            await self._locks.release()
            if is_outage(error):
                self._outage_log.warning("the election of relays waits for the database: %s", summarize_error(error))
                return

            self.is_possible = False
            level = logging.INFO if isinstance(error, BehindPooler) else logging.WARNING
            logger.log(level, "cannot elect relays, so this one never stands by: %s", summarize_error(error))
