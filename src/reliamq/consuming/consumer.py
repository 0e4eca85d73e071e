"""Consumes one topic as a member of a group, and when it stops, gives back to the broker what it has not handled.

    subscription → Receiver → Lanes → Attempts → Pipeline → Settler → subscription

Handlers run in tasks of the member, because a broker's client cancels its own tasks when a connection drops.

While its group is paused, a member releases its deliveries and asks for no more.  A backend then takes it out of the
group, as it does with every idle member.  So it holds nothing that a broker's timeout or delivery limit could count.
A member whose database is unreachable is suspended in the same way, so that its partitions go to other workers.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from contextvars import copy_context
from datetime import timedelta
from math import inf

import anyio

from reliamq.consuming.attempt import Attempts
from reliamq.consuming.batching import BatchLanes
from reliamq.consuming.crash_isolation import CrashIsolation
from reliamq.consuming.dispatcher import Dispatcher
from reliamq.consuming.hung_threads import HungThreads
from reliamq.consuming.in_flight import InFlightSet
from reliamq.consuming.observer import Observer
from reliamq.consuming.pause_state import PauseState
from reliamq.consuming.pipeline import Pipeline
from reliamq.consuming.prefetch import PrefetchLimit
from reliamq.consuming.settlement import Settler
from reliamq.parts.pause import until_reached
from reliamq.runtime.outage_log import OutageLog
from reliamq.settings import WorkerSettings
from reliamq.spi import DeadLetters, Subscription, TellsJoined
from reliamq.telemetry.errors import is_sensitive
from reliamq.telemetry.health import BEAT_SECONDS, Pulse

__all__ = ["Consumer"]

logger = logging.getLogger("reliamq.consuming")
LEAST_SETTLING_SECONDS = 5.0
RECEIVE_WAIT = timedelta(seconds=1)
STUCK_SECONDS = 1.0
FEW_SECONDS = 0.1
SURPLUS_SECONDS = 2.0
"""Messages beyond the prefetch limit are released if they have not started this long after they were received."""
SUSPEND_AFTER_BEATS = 10
"""A consumer that has handled a message within this many beats keeps its partitions, even if probes fail."""
SUSPENDED = "%s: the database is unreachable; releasing the partitions to other workers until it answers again"
BATCH_TOO_LARGE = "%s: batches are limited to worker.prefetch (%d messages); raise worker.prefetch to at least %d"


class Consumer:
    """Consumes one topic as one member of a group.

    switch: says whether the group is paused; None: it never is.
    lacks_database: returns whether the handlers need a database that this worker cannot reach.
    """

    def __init__(
        self,
        subscription: AbstractAsyncContextManager[Subscription],
        dead_letters: DeadLetters,
        pipeline: Pipeline,
        *,
        concurrency: int,
        settings: WorkerSettings,
        suspects: CrashIsolation,
        threads: HungThreads,
        observer: Observer,
        lacks_database: Callable[[], bool],
        switch: PauseState | None = None,
    ) -> None:
        self._opening, self._dead_letters, self._pipeline = subscription, dead_letters, pipeline
        self._concurrency, self._settings, self._suspects = concurrency, settings, suspects
        self._observer, self._label, self._switch = observer, observer.pulse.label, switch or PauseState()
        self._threads = threads
        self._lacks_database = lacks_database
        self._suspension = PauseState()
        self._switches = (self._switch, self._suspension)

    async def run(self, stop: anyio.Event) -> None:
        """Consume until `stop` is set.  Let handlers finish within `stop_deadline`, and release the rest (C8)."""
        if self._pipeline.largest_batch > self._settings.prefetch:
            logger.warning(BATCH_TOO_LARGE, self._label, self._settings.prefetch, self._pipeline.largest_batch)

        # When the subscription closes, after a cancellation too, unsettled messages go to other members
        async with self._opening as subscription:
            holdings = InFlightSet(subscription, self._settings, self._label)
            settler = Settler(subscription, self._dead_letters, holdings, self._observer)
            lanes = self._lanes(
                Attempts(subscription, self._pipeline, self._suspects, self._threads), settler, holdings
            )
            async with anyio.create_task_group() as tasks:
                for work in (settler.run, holdings.renew_leases, holdings.watch_attempts):
                    tasks.start_soon(work)
                tasks.start_soon(self._report, subscription, holdings)
                tasks.start_soon(self._suspend_without_database, holdings)
                limit = PrefetchLimit(self._concurrency * self._pipeline.largest_batch)
                receiver = Receiver(subscription, holdings, settler, lanes, self._observer.pulse, self._switches, limit)
                await self._consume(receiver, lanes, stop)
                patient_for = max(LEAST_SETTLING_SECONDS, self._settings.stop_deadline.total_seconds())
                with anyio.move_on_after(patient_for) as patience:
                    await holdings.wait_until_settled()
                if patience.cancelled_caught:
                    logger.error("%s: the broker took no settlements in time; they come again", self._label)
                tasks.cancel_scope.cancel()

    def _lanes(self, attempts: Attempts, settler: Settler, holdings: InFlightSet) -> Dispatcher:
        context = copy_context()
        context.run(is_sensitive.set, self._pipeline.is_sensitive)

        if self._pipeline.has_batches:
            return BatchLanes(attempts, settler, self._observer, context, self._pipeline, holdings)
        return Dispatcher(attempts, settler, self._observer, context)

    async def _report(self, subscription: Subscription, holdings: InFlightSet) -> None:
        """Until cancelled, tell the metrics and the health every second how this member is doing."""
        pulse, member = self._observer.pulse, subscription if isinstance(subscription, TellsJoined) else None
        try:
            while True:
                is_missing = member is not None and not member.joined and not self._switch.is_paused
                if self._suspension.is_paused:
                    pulse.trouble = "its database is unreachable"
                else:
                    pulse.trouble = "it is not in its group" if is_missing else None
                pulse.not_live = self._threads.why_not_live(is_stalled=pulse.is_stalled)
                if holdings:
                    pulse.has_work()
                await anyio.sleep(BEAT_SECONDS)
                if self._switch.is_paused or self._pipeline.is_paused:
                    self._observer.paused(BEAT_SECONDS)
                self._observer.flush()
        finally:
            self._observer.flush()

    async def _suspend_without_database(self, holdings: InFlightSet) -> None:
        """Until cancelled, suspend consuming while the database is unreachable."""
        progress_at = self._observer.progress_at
        beats_without_progress = 0

        while True:
            await anyio.sleep(BEAT_SECONDS)
            beats_without_progress = beats_without_progress + 1 if progress_at == self._observer.progress_at else 0
            progress_at = self._observer.progress_at

            if not self._lacks_database():
                if self._suspension.is_paused:
                    logger.warning("%s: the database answers again; rejoining the group", self._label)
                    self._suspension.turn(is_paused=False)
            elif not self._suspension.is_paused and beats_without_progress >= SUSPEND_AFTER_BEATS:
                logger.error(SUSPENDED, self._label)
                self._suspension.turn(is_paused=True)
                holdings.cancel_harmless_attempts(self._pipeline.is_transactional)

    async def _consume(self, receiver: Receiver, lanes: Dispatcher, stop: anyio.Event) -> None:
        async with anyio.create_task_group() as working:
            for _ in range(self._concurrency):
                working.start_soon(lanes.work)
            async with anyio.create_task_group() as receiving:
                receiving.start_soon(receiver.run)
                for switch in self._switches:
                    receiving.start_soon(self._halt_in_pauses, lanes, switch)
                await stop.wait()
                receiving.cancel_scope.cancel()
            lanes.close()
            working.cancel_scope.deadline = anyio.current_time() + self._settings.stop_deadline.total_seconds()
        if not stop.is_set():
            raise RuntimeError(f"{self._label}: something cancelled the task that consumes; it handles nothing more")
        if working.cancel_scope.cancel_called:
            logger.warning("%s: some handlers did not finish in time; their messages are released", self._label)

    async def _halt_in_pauses(self, lanes: Dispatcher, switch: PauseState) -> None:
        """Until cancelled, halt the lanes whenever a pause begins, even while the receiver waits for the broker."""
        while True:
            await switch.wait_until(is_paused=True)
            lanes.halt()
            await switch.wait_until(is_paused=False)


class Receiver:
    """Receives messages and hands them to the lanes, but never more than the member may hold (C10)."""

    def __init__(
        self,
        subscription: Subscription,
        holdings: InFlightSet,
        settler: Settler,
        lanes: Dispatcher,
        pulse: Pulse,
        switches: Sequence[PauseState],
        limit: PrefetchLimit,
    ) -> None:
        self._subscription, self._holdings, self._settler, self._lanes = subscription, holdings, settler, lanes
        self._pulse = pulse
        self._switches = switches
        self._limit = limit
        self._outage_log = OutageLog(logger)
        self._received_at = -inf
        self._released_at = self._asked_for_few_at = -inf

    async def run(self) -> None:
        """Receive messages until cancelled."""
        while True:
            if paused := [switch for switch in self._switches if switch.is_paused]:
                await paused[0].wait_until(is_paused=False)
            elif self._settler.returning:
                # Before the broker has these messages again it could deliver later ones of their keys.
                await self._holdings.wait_for_room()
            else:
                await self._receive_or_wait()

    async def _receive_or_wait(self) -> None:
        now = time.monotonic()
        limit = self._limit.update(self._settler.finished, now)
        runnable = self._lanes.runnable
        wanted = limit - runnable

        if wanted < 0 and now >= self._received_at + SURPLUS_SECONDS:
            self._lanes.release_ready()
        elif wanted * 4 >= limit or runnable < self._limit.capacity:
            if self._is_worth_asking():
                # What comes during a cancellation is delivered again after the subscription closes
                await self._receive(wanted)
                return
            self._release_behind_stuck()

        with anyio.move_on_after(STUCK_SECONDS):
            await self._holdings.wait_for_room()

    def _is_worth_asking(self) -> bool:
        """Return whether to ask the broker for messages now: if there is much room, or a little and an idle lane."""
        room, size = self._holdings.room
        if room <= 0 or size <= 0:
            return False
        if room * 4 >= self._holdings.settings.prefetch:
            return True
        # A small batch costs as much as a large one, so only an idle lane is a reason to ask for one, and not too often
        now = time.monotonic()
        if not self._lanes.idle or now < self._asked_for_few_at + FEW_SECONDS:
            return False
        self._asked_for_few_at = now
        return True

    async def _receive(self, wanted: int) -> None:
        room, size = self._holdings.room
        self._lanes.expect()
        deliveries = await until_reached(
            lambda: self._subscription.receive(min(room, wanted), max_bytes=size, wait=RECEIVE_WAIT),
            f"{self._holdings.label}: nothing can be received",
            self._outage_log,
        )
        if deliveries:
            self._received_at = time.monotonic()
            self._pulse.has_work()
            self._lanes.add(self._holdings.add(deliveries))
        if self._subscription.withholds:
            self._release_behind_stuck()

    def _release_behind_stuck(self) -> None:
        """Give the broker back what waits behind a slow message of its key, to have room for other keys (C3)."""
        # The broker keeps them until the slow message is settled.  But if one of them is a retry that its key did not
        # wait for, the broker may deliver some of them again at once.  So this happens at most once a second
        now = time.monotonic()
        if now >= self._released_at + STUCK_SECONDS and self._lanes.release_behind_stuck(seconds=STUCK_SECONDS):
            self._released_at = now
