"""Runs one attempt at a message, and decides the outcome if a timeout, a lost lease or a shutdown ends it early."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from functools import partial

from reliamq.consuming.byte_budget import ByteBudget
from reliamq.consuming.crash_isolation import CrashIsolation
from reliamq.consuming.hung_threads import HungThreads
from reliamq.consuming.in_flight import InFlight
from reliamq.consuming.invoker import BatchItem
from reliamq.consuming.pipeline import Pipeline
from reliamq.consuming.retry import Disposition, describe
from reliamq.consuming.time_limit import TimeLimit, clear_cancellations, is_stopped
from reliamq.parts.pause import until_reached
from reliamq.runtime.outage_log import OutageLog
from reliamq.spi import Ack, Delivery, Release, Subscription

__all__ = ["AttemptRunner"]

logger = logging.getLogger("reliamq.consuming")


class AttemptRunner:
    """Runs the attempts of one consumer. `has_hooks` says whether the application has `on_dead_letter` hooks.

    An attempt that downloads bodies first waits for room in `downloads`. No time limit runs meanwhile. It waits after
    it has passed the barrier of `isolation`, because a message that runs alone may need that room.
    """

    def __init__(
        self,
        subscription: Subscription,
        pipeline: Pipeline,
        isolation: CrashIsolation,
        threads: HungThreads,
        downloads: ByteBudget,
        *,
        has_hooks: bool,
    ) -> None:
        self._subscription = subscription
        self._pipeline = pipeline
        self._isolation = isolation
        self._threads = threads
        self._has_hooks = has_hooks
        self._outage_log = OutageLog(logger)
        self._start = self._start_with_download if pipeline.has_downloads else self._start_now
        self.downloads = downloads
        self.is_halted = False  # no further handler starts, because the group is paused or the consumer is stopping

    async def run(self, entry: InFlight, limit: TimeLimit) -> Disposition:
        """Handle a message, if this consumer still owns it, and return its disposition."""
        disposition: Disposition | None = None
        entry.limit = limit

        try:
            disposition = await (self._handle_isolated if entry.delivery.crashes else self._handle)(entry, limit)
        except TimeoutError as error:  # from a backend's `begin`; the message is redelivered, and no attempt counts
            logger.debug("the start of message %s was not recorded in time: %r", entry.delivery.message.id, error)
        except asyncio.CancelledError:
            if is_stopped():
                raise
        finally:
            entry.limit = None
            if limit.thread_effects:
                self._threads.add(limit)
            clear_cancellations(limit.task)

        if isinstance(disposition, Ack):
            return disposition
        # A client library may turn our cancellation into an error, which is not the message's failure (C8)
        if entry.lost or limit.is_withdrawn or is_stopped():
            return Release(entry.delivery)
        return disposition or self._pipeline.on_timeout(entry.delivery, limit)

    async def run_batch(self, entries: Sequence[InFlight], items: Sequence[BatchItem], limit: TimeLimit) -> bool:
        """Handle a batch, if this consumer still owns all its messages. Return whether its effect is durable."""
        for entry in entries:
            entry.limit = limit

        try:
            return await self._start_batch(entries, items, limit)
        except asyncio.CancelledError:
            limit.expired = True  # also on shutdown: a thread keeps running, and must not handle the remaining messages
            if is_stopped():
                raise
            if not limit.is_withdrawn:
                logger.warning("a batch of %d messages was interrupted; handling them one at a time", len(entries))
            return False
        finally:
            for entry in entries:
                entry.limit = None
            if limit.thread_effects:
                self._threads.add(limit)
            clear_cancellations(limit.task)

    async def _start_batch(self, entries: Sequence[InFlight], items: Sequence[BatchItem], limit: TimeLimit) -> bool:
        while self._isolation.barrier is not None:
            await self._isolation.barrier.wait()

        size = sum(item.download_size for item in items) if self._pipeline.has_downloads else 0
        reserved = 0

        self._isolation.enter()
        try:
            if size and not await self.downloads.reserve(size):
                return False
            reserved = size

            if any(entry.lost or not self._subscription.may_start(entry.delivery) for entry in entries):
                return False
            limit.may_start = partial(self._may_still_start, entries)
            limit.enter()
            return await self._pipeline.run_batch(items, limit)
        finally:
            self.downloads.release(reserved)
            self._isolation.leave()

    async def _handle_isolated(self, entry: InFlight, limit: TimeLimit) -> Disposition:
        """Dead-letter a message that may have crashed a process, or run it while no other message runs (C4)."""
        dead_lettered = self._pipeline.check_crashes(entry.delivery)
        if dead_lettered is not None:
            # Unless a crash in a hook counts too, such a hook would crash one worker after another forever
            if self._has_hooks and not await self._record_start(entry.delivery):
                return Release(entry.delivery)
            return dead_lettered

        async with self._isolation.alone():
            return await self._start(entry, limit)

    async def _handle(self, entry: InFlight, limit: TimeLimit) -> Disposition:
        """Run a message concurrently with others, as soon as no message runs in isolation."""
        while self._isolation.barrier is not None:
            await self._isolation.barrier.wait()

        self._isolation.enter()
        try:
            return await self._start(entry, limit)
        finally:
            self._isolation.leave()

    async def _start_with_download(self, entry: InFlight, limit: TimeLimit) -> Disposition:
        size = self._pipeline.download_size(entry.delivery)
        if size and not await self.downloads.reserve(size):
            return Release(entry.delivery)

        try:
            return await self._start_now(entry, limit)
        finally:
            self.downloads.release(size)

    async def _start_now(self, entry: InFlight, limit: TimeLimit) -> Disposition:
        delivery = entry.delivery
        if (delivery.redelivered or delivery.crashes) and not await self._record_start(delivery):
            return Release(delivery)
        if entry.lost or not self._subscription.may_start(delivery):
            return Release(delivery)

        limit.may_start = partial(self._may_still_start, (entry,))
        limit.enter()
        try:
            return await self._pipeline.run(delivery, limit)
        except asyncio.CancelledError as error:
            if limit.expired or is_stopped():
                raise
            # The attempt was not cancelled: a client library raised this, for example after losing its connection
            failure = RuntimeError(f"the handler raised {describe(error)} by itself")
            return self._pipeline.on_error(delivery, failure, limit)

    def _may_still_start(self, entries: Sequence[InFlight]) -> bool:
        """Return False if a wait for a slot would delay a halt, a revocation or a message that must run alone."""
        if self.is_halted or (self._isolation.barrier is not None and not entries[0].delivery.crashes):
            return False
        return all(self._subscription.may_start(entry.delivery) for entry in entries)

    async def _record_start(self, delivery: Delivery) -> bool:
        """Record on the broker that the handler starts, and return whether this consumer still owns the message."""
        what = f"cannot record the start of message {delivery.message.id}"
        return bool(await until_reached(lambda: self._subscription.begin([delivery]), what, self._outage_log))
