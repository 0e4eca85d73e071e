"""Consumes one topic for a consumer group, and on shutdown releases the messages that it has not handled.

    subscription → Receiver → Dispatcher → AttemptRunner → Pipeline → Settler → subscription

Handlers run in the consumer's own tasks, because a broker's client cancels its tasks when a connection drops.

A consumer obeys the effect of its `reliamq.runtime.waits.Waits`. During a pause, for example, it releases its
deliveries and stops receiving. The backend then removes it from the group, as it does with any idle consumer, so it
holds nothing that a broker's timeout or delivery limit could count.
"""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing
from contextvars import copy_context
from datetime import timedelta
from math import inf

import anyio

from reliamq.consuming.attempt import AttemptRunner
from reliamq.consuming.byte_budget import ByteBudget
from reliamq.consuming.crash_isolation import CrashIsolation
from reliamq.consuming.dead_letter_hooks import DeadLetterHook, HookRunner
from reliamq.consuming.dispatcher import Dispatcher
from reliamq.consuming.hung_threads import HungThreads
from reliamq.consuming.in_flight import InFlightSet
from reliamq.consuming.observer import Observer
from reliamq.consuming.pipeline import Pipeline
from reliamq.consuming.prefetch import PrefetchLimit
from reliamq.consuming.settlement import Settler
from reliamq.parts.pause import until_reached
from reliamq.runtime.draining import start_draining
from reliamq.runtime.long_waits import allows_long_waits
from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.read_ahead import Account, delivery_account
from reliamq.runtime.ticks import aligned
from reliamq.runtime.waits import Effect, Reason
from reliamq.settings import WorkerSettings
from reliamq.spi import DeadLetters, Subscription, TellsJoined
from reliamq.telemetry.errors import is_sensitive
from reliamq.telemetry.health import HEARTBEAT_SECONDS, ComponentHealth
lazy from reliamq.consuming.batch_sizing import BatchSizer
lazy from reliamq.consuming.batching import BatchDispatcher

__all__ = ["Consumer"]

logger = logging.getLogger("reliamq.consuming")
MIN_SETTLE_SECONDS = 5.0
RECEIVE_WAIT = timedelta(seconds=1)
IDLE_RECEIVE_WAIT = timedelta(minutes=1)
STUCK_SECONDS = 1.0
SMALL_FETCH_INTERVAL_SECONDS = 0.1
SURPLUS_SECONDS = 2.0
"""Messages beyond the prefetch limit are released if they have not started this long after they were received."""
SUSPEND_AFTER_BEATS = 10
"""A consumer that has handled a message within this many beats keeps its partitions, even if probes fail."""
SUSPENDED = "%s: the database is unreachable; releasing the partitions to other workers until it answers again"
BATCH_TOO_LARGE = "%s: batches are limited to worker.prefetch (%d messages); raise worker.prefetch to at least %d"


class Consumer:
    """Consumes one topic as one consumer of a group.

    Args:
        subscription: Opens the subscription.
        dead_letters: Stores dead letters.
        pipeline: Handles each message.
        concurrency: The number of handler tasks.
        settings: The worker's settings.
        isolation: Shared by all consumers of the worker.
        threads: Shared by all consumers of the worker.
        observer: Records metrics, traces and health.
        lacks_database: Returns whether the handlers need a database that this worker cannot reach.
        hooks: Called with each dead letter after it is stored.
    """

    def __init__(
        self,
        subscription: AbstractAsyncContextManager[Subscription],
        dead_letters: DeadLetters,
        pipeline: Pipeline,
        *,
        concurrency: int,
        settings: WorkerSettings,
        isolation: CrashIsolation,
        threads: HungThreads,
        observer: Observer,
        lacks_database: Callable[[], bool],
        hooks: Sequence[DeadLetterHook] = (),
    ) -> None:
        self._subscription_context = subscription
        self._dead_letters = dead_letters
        self._pipeline = pipeline
        self._concurrency = concurrency
        self._settings = settings
        self._isolation = isolation
        self._threads = threads
        self._observer = observer
        self._label = observer.health.label
        self._waits = observer.health.waits
        self._lacks_database = lacks_database
        self._hooks = hooks

        self._in_flight: InFlightSet | None = None  # while the subscription is open
        self._membership: TellsJoined | None = None
        self._progress_at = observer.progress_at
        self._beats_without_progress = 0

    async def run(self, stop: anyio.Event) -> None:
        """Consume until `stop` is set. Then let handlers finish within `stop_deadline`, and release the rest (C8).

        The consumer sets `stop` itself when a wait requires it to unsubscribe.
        """
        if self._pipeline.largest_batch > self._settings.prefetch:
            logger.warning(BATCH_TOO_LARGE, self._label, self._settings.prefetch, self._pipeline.largest_batch)

        await self._pipeline.peers.announce()
        while self._waits.effect >= Effect.UNSUBSCRIBE:
            with anyio.move_on_after(HEARTBEAT_SECONDS):
                await stop.wait()
                return

        with closing(delivery_account()) as account:
            await self._subscribe_and_consume(account, stop)

    async def _subscribe_and_consume(self, account: Account, stop: anyio.Event) -> None:
        # When the subscription closes, even on cancellation, unsettled messages go to other consumers
        async with self._subscription_context as subscription:
            in_flight = InFlightSet(subscription, self._settings, self._label, account)
            hooks = HookRunner(self._hooks, self._isolation, self._threads)
            settler = Settler(subscription, self._dead_letters, in_flight, self._observer, hooks)
            downloads = ByteBudget(self._settings.prefetch_bytes)
            attempts = AttemptRunner(
                subscription, self._pipeline, self._isolation, self._threads, downloads, has_hooks=bool(hooks)
            )
            limit = PrefetchLimit(self._concurrency * self._pipeline.largest_batch)
            dispatcher = self._create_dispatcher(attempts, settler, in_flight, limit)

            async with self._reporting(subscription, in_flight), anyio.create_task_group() as tasks:
                tasks.start_soon(settler.run)
                tasks.start_soon(in_flight.renew_leases)
                tasks.start_soon(in_flight.watch_attempts, self._pipeline.shortest_timeout)

                health = self._observer.health
                receiver = Receiver(subscription, in_flight, settler, dispatcher, health, limit)
                settler.on_requeue = receiver.end_idle_wait  # only a later request may return the message again
                await self._consume(subscription, receiver, dispatcher, in_flight, stop)

                settle_seconds = max(MIN_SETTLE_SECONDS, self._settings.stop_deadline.total_seconds())
                with anyio.move_on_after(settle_seconds) as timeout:
                    await in_flight.wait_until_settled()
                if timeout.cancelled_caught:
                    logger.error("%s: timed out settling messages with the broker; it will redeliver them", self._label)
                tasks.cancel_scope.cancel()

    def _create_dispatcher(
        self, attempts: AttemptRunner, settler: Settler, in_flight: InFlightSet, limit: PrefetchLimit
    ) -> Dispatcher:
        context = copy_context()
        context.run(is_sensitive.set, self._pipeline.is_sensitive)

        if self._pipeline.batch_sizes:
            sizer = BatchSizer(self._pipeline.batch_sizes, self._concurrency, limit)
            return BatchDispatcher(attempts, settler, self._observer, context, self._pipeline, in_flight, sizer)
        return Dispatcher(attempts, settler, self._observer, context)

    @asynccontextmanager
    async def _reporting(self, subscription: Subscription, in_flight: InFlightSet) -> AsyncIterator[None]:
        """Let `beat` report on the subscription during the block."""
        self._membership = subscription if isinstance(subscription, TellsJoined) else None
        self._in_flight = in_flight
        try:
            self._update_health(in_flight)
            yield
        finally:
            self._in_flight = None
            self._observer.flush()

    def beat(self) -> None:
        """Update this consumer's metrics, waits and health. Call this every `HEARTBEAT_SECONDS`."""
        if (in_flight := self._in_flight) is None:
            return

        self._waits.update(Reason.CIRCUIT_OPEN, applies=self._pipeline.is_paused)
        if Reason.GROUP_PAUSED in self._waits or Reason.CIRCUIT_OPEN in self._waits:
            self._observer.paused(HEARTBEAT_SECONDS)
        self._observer.flush()
        self._pipeline.key_check.check_next()
        self._suspend_without_database(in_flight)
        self._update_health(in_flight)

    def update_readiness(self) -> bool:
        """Update the waits that follow from the group's members, and return whether no wait fails readiness."""
        if self._in_flight is not None:
            self._pipeline.peers.update_waits(self._observer.health)
            is_missing = self._membership is not None and not self._membership.joined
            self._waits.update(Reason.NOT_IN_GROUP, applies=is_missing and self._waits.effect is Effect.NONE)
            self._waits.remove(Reason.CONNECTING)
        return self._waits.is_working

    def _update_health(self, in_flight: InFlightSet) -> None:
        self.update_readiness()

        health = self._observer.health
        health.not_live = self._threads.restart_reason(is_stalled=health.is_stalled)
        if in_flight:
            health.has_work()
            if in_flight.waits_for_slots:
                health.discount(HEARTBEAT_SECONDS)
        elif health.is_failing and self._waits.effect is Effect.NONE and Reason.CIRCUIT_OPEN not in self._waits:
            health.has_work()  # the broker holds the message until its retry

    def _suspend_without_database(self, in_flight: InFlightSet) -> None:
        """Suspend consuming while the database is unreachable."""
        progress_at = self._observer.progress_at
        self._beats_without_progress = self._beats_without_progress + 1 if progress_at == self._progress_at else 0
        self._progress_at = progress_at

        is_suspended = Reason.DATABASE_UNREACHABLE in self._waits
        if not self._lacks_database():
            if is_suspended:
                logger.warning("%s: the database answers again; rejoining the group", self._label)
                self._waits.remove(Reason.DATABASE_UNREACHABLE)
        elif not is_suspended and self._beats_without_progress >= SUSPEND_AFTER_BEATS:
            logger.error(SUSPENDED, self._label)
            self._waits.add(Reason.DATABASE_UNREACHABLE)
            in_flight.cancel_harmless_attempts(self._pipeline.is_transactional)

    async def _consume(
        self,
        subscription: Subscription,
        receiver: Receiver,
        dispatcher: Dispatcher,
        in_flight: InFlightSet,
        stop: anyio.Event,
    ) -> None:
        async with anyio.create_task_group() as handler_tasks:
            for _ in range(self._concurrency):
                handler_tasks.start_soon(dispatcher.work)

            async with anyio.create_task_group() as receiving:
                receiving.start_soon(receiver.run)
                receiving.start_soon(self._obey_waits, receiver, dispatcher, stop)
                await stop.wait()
                await start_draining(subscription)
                receiving.cancel_scope.cancel()

            dispatcher.close()
            in_flight.recheck_waits()
            handler_tasks.cancel_scope.deadline = anyio.current_time() + self._settings.stop_deadline.total_seconds()

        if not stop.is_set():
            raise RuntimeError(f"{self._label}: something cancelled the consumer's task, so it has stopped consuming")
        if handler_tasks.cancel_scope.cancel_called:
            logger.warning("%s: some handlers did not finish in time; their messages are released", self._label)

    async def _obey_waits(self, receiver: Receiver, dispatcher: Dispatcher, stop: anyio.Event) -> None:
        """Until cancelled, apply the effect of a wait when it begins, even while the receiver waits for the broker."""
        while True:
            if self._waits.effect >= Effect.RELEASE:
                dispatcher.halt()
                receiver.end_idle_wait()
            if self._waits.effect >= Effect.UNSUBSCRIBE:
                stop.set()
            await self._waits.wait_for_other_effect()


class Receiver:
    """Receives messages and passes them to the dispatcher, within the consumer's prefetch limits (C10)."""

    def __init__(
        self,
        subscription: Subscription,
        in_flight: InFlightSet,
        settler: Settler,
        dispatcher: Dispatcher,
        health: ComponentHealth,
        limit: PrefetchLimit,
    ) -> None:
        self._subscription = subscription
        self._in_flight = in_flight
        self._settler = settler
        self._dispatcher = dispatcher
        self._health = health
        self._limit = limit
        self._outage_log = OutageLog(logger)

        self._received_at = -inf
        self._released_at = -inf
        self._small_fetch_at = -inf
        self._was_quiet = False
        self._idle_wait = anyio.CancelScope()

    def end_idle_wait(self) -> None:
        """Cancel a long wait for messages, which would for example keep a paused consumer in its group."""
        self._idle_wait.cancel()

    async def run(self) -> None:
        """Receive messages until cancelled."""
        while True:
            if self._health.waits.effect >= Effect.RELEASE:
                await self._health.waits.wait_for_other_effect()
            elif self._settler.is_requeuing:
                # Until the broker has these messages back, it could deliver later ones with the same keys
                await self._in_flight.wait_for_room()
            else:
                await self._receive_or_wait()

    async def _receive_or_wait(self) -> None:
        now = time.monotonic()
        limit = self._limit.update(self._settler.finished, now)
        runnable = self._dispatcher.runnable
        wanted = limit - runnable

        if wanted < 0 and now >= self._received_at + SURPLUS_SECONDS:
            self._dispatcher.release_ready()
        elif wanted * 4 >= limit or runnable < self._limit.capacity:
            if self._should_fetch():
                # Messages that arrive during a cancellation are redelivered after the subscription closes
                await self._receive(wanted)
                return
            self._release_behind_stuck()

        with anyio.move_on_after(STUCK_SECONDS):
            await self._in_flight.wait_for_room()

    def _should_fetch(self) -> bool:
        """Return whether to fetch now: if there is a lot of room, or a little room and an idle handler task."""
        room, size = self._in_flight.room
        if room <= 0 or size <= 0:
            return False
        if room * 4 >= self._in_flight.settings.prefetch:
            return True

        # A small fetch costs as much as a large one, so only an idle task justifies it, and not too often
        now = time.monotonic()
        if not self._dispatcher.idle or now < self._small_fetch_at + SMALL_FETCH_INTERVAL_SECONDS:
            return False
        self._small_fetch_at = now
        return True

    async def _receive(self, wanted: int) -> None:
        # A request that is still sized for a past burst must not wait for the next one
        is_idle = self._was_quiet and len(self._in_flight) <= 1 and wanted <= self._limit.capacity
        if is_idle and allows_long_waits(self._subscription):
            with anyio.CancelScope() as self._idle_wait:
                await self._fetch(wanted, IDLE_RECEIVE_WAIT)
        else:
            await self._fetch(wanted, timedelta(seconds=aligned(RECEIVE_WAIT.total_seconds())))

    async def _fetch(self, wanted: int, wait: timedelta) -> None:
        room, size = self._in_flight.room
        self._dispatcher.prepare_for_fetch()
        deliveries = await until_reached(
            lambda: self._subscription.receive(min(room, wanted), max_bytes=size, wait=wait),
            f"{self._in_flight.label}: cannot receive messages",
            self._outage_log,
        )

        self._was_quiet = len(deliveries) <= 1
        if deliveries:
            self._received_at = time.monotonic()
            self._health.has_work()
            self._dispatcher.add(self._in_flight.add(deliveries))
        if self._subscription.withholds:
            self._release_behind_stuck()

    def _release_behind_stuck(self) -> None:
        """Release the messages that are queued behind a slow one with their key, to make room for other keys (C3)."""
        # The broker holds them until the slow message is settled. But if one of them is a non-blocking retry, the
        # broker may redeliver some of them immediately, so this happens at most once a second.
        now = time.monotonic()
        if now >= self._released_at + STUCK_SECONDS and self._dispatcher.release_behind_stuck(seconds=STUCK_SECONDS):
            self._released_at = now
