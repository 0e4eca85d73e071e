"""Runs one attempt at a message, and decides what follows if a time limit, a lost lease or a shutdown ends it early."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from reliamq.consuming.crash_isolation import CrashIsolation
from reliamq.consuming.hung_threads import HungThreads
from reliamq.consuming.in_flight import InFlight
from reliamq.consuming.invoker import Prepared
from reliamq.consuming.pipeline import Pipeline
from reliamq.consuming.retry import Disposition, describe
from reliamq.consuming.time_limit import TimeLimit, is_stopped, take_back_cancellations
from reliamq.parts.pause import until_reached
from reliamq.runtime.outage_log import OutageLog
from reliamq.spi import Ack, Delivery, Release, Subscription

__all__ = ["Attempts"]

logger = logging.getLogger("reliamq.consuming")


class Attempts:
    """Runs the handlers of one member of a group."""

    def __init__(
        self, subscription: Subscription, pipeline: Pipeline, suspects: CrashIsolation, threads: HungThreads
    ) -> None:
        self._subscription, self._pipeline, self._suspects = subscription, pipeline, suspects
        self._threads = threads
        self._outage_log = OutageLog(logger)

    async def run(self, held: InFlight, limit: TimeLimit) -> Disposition:
        """Handle a message, if this member may still do so, and return what happens to the message next."""
        conclusion: Disposition | None = None
        held.limit = limit
        try:
            conclusion = await (self._handle_suspect if held.delivery.crashes else self._handle)(held, limit)
        except TimeoutError as error:  # a backend's `begin` let it through; the message comes again, uncounted
            logger.debug("the start of message %s was not recorded in time: %r", held.delivery.message.id, error)
        except asyncio.CancelledError:
            if is_stopped():
                raise
        finally:
            held.limit = None
            if limit.thread_effects:
                self._threads.add(limit)
            take_back_cancellations(limit.task)
        if isinstance(conclusion, Ack):
            return conclusion
        if held.lost or is_stopped():  # what a client makes of a cancellation is no failure of the message (C8)
            return Release(held.delivery)
        return conclusion or self._pipeline.timed_out(held.delivery, limit)

    async def run_batch(self, batch: Sequence[InFlight], prepared: Sequence[Prepared], limit: TimeLimit) -> bool:
        """Handle messages in one call, if this member may still start all.  Return whether their effect is durable."""
        for held in batch:
            held.limit = limit
        try:
            return await self._start_batch(batch, prepared, limit)
        except asyncio.CancelledError:
            limit.expired = True  # also at a stop: a thread runs on, and must not call the handler for the rest
            if is_stopped():
                raise
            logger.warning("a batch of %d messages was cut short; they run singly", len(batch))
            return False
        finally:
            for held in batch:
                held.limit = None
            if limit.thread_effects:
                self._threads.add(limit)
            take_back_cancellations(limit.task)

    async def _start_batch(self, batch: Sequence[InFlight], prepared: Sequence[Prepared], limit: TimeLimit) -> bool:
        while self._suspects.gate is not None:
            await self._suspects.gate.wait()
        self._suspects.enter()
        try:
            if any(held.lost or not self._subscription.may_start(held.delivery) for held in batch):
                return False
            limit.enter()
            return await self._pipeline.run_batch(prepared, limit)
        finally:
            self._suspects.leave()

    async def _handle_suspect(self, held: InFlight, limit: TimeLimit) -> Disposition:
        """Give up a message that may have killed a process, or run it while no other message runs (C4)."""
        given_up = self._pipeline.verdict_on_crashes(held.delivery)
        if given_up is not None:
            return given_up
        async with self._suspects.alone():
            return await self._start(held, limit)

    async def _handle(self, held: InFlight, limit: TimeLimit) -> Disposition:
        """Run a message beside others, as soon as no suspect runs alone."""
        while self._suspects.gate is not None:
            await self._suspects.gate.wait()
        self._suspects.enter()
        try:
            return await self._start(held, limit)
        finally:
            self._suspects.leave()

    async def _start(self, held: InFlight, limit: TimeLimit) -> Disposition:
        delivery = held.delivery
        if (delivery.redelivered or delivery.crashes) and not await self._record_start(delivery):
            return Release(delivery)
        if held.lost or not self._subscription.may_start(delivery):
            return Release(delivery)
        limit.enter()
        try:
            return await self._pipeline.conclude(delivery, limit)
        except asyncio.CancelledError as error:
            if limit.expired or is_stopped():
                raise
            # Nobody cancelled the attempt: the handler's client raised this, after a lost connection for example.
            return self._pipeline.failed(delivery, RuntimeError(f"the handler raised {describe(error)} by itself"))

    async def _record_start(self, delivery: Delivery) -> bool:
        """Store on the broker that the handler starts, and return whether the message still belongs to this member."""
        what = f"the start of message {delivery.message.id} cannot be recorded"
        return bool(await until_reached(lambda: self._subscription.begin([delivery]), what, self._outage_log))
