"""Lanes for a group with a handler that takes batches: they gather messages, and handle them in one attempt.

A batch has the messages of each key in their order, and no other lane has one of these keys meanwhile (C3).  A batch
that fails counts for none of its messages.  They go back to the backlog, and each runs singly, as in any other lane.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from contextvars import Context
from typing import cast

from reliamq.consuming.attempt import Attempts
from reliamq.consuming.context import run_in_context
from reliamq.consuming.dispatcher import Dispatcher
from reliamq.consuming.in_flight import InFlight, InFlightSet
from reliamq.consuming.invoker import Prepared
from reliamq.consuming.observer import Observer
from reliamq.consuming.pipeline import Pipeline
from reliamq.consuming.settlement import Settler
from reliamq.consuming.time_limit import TimeLimit, is_stopped
from reliamq.spi import Ack

__all__ = ["BatchLanes"]


class _Gathered:
    """The messages of one batch.  keys: those that it keeps from other lanes.  is_open: it waits for more."""

    def __init__(self, pipeline: Pipeline, first: InFlight, prepared: Prepared) -> None:
        self._pipeline, self.held, self.prepared = pipeline, [first], [prepared]
        self._scope = pipeline.scope_of(first.delivery)
        self.keys = {first.key} - {None}
        self.is_open = prepared.batch.size > 1

    def admit(self, held: InFlight) -> bool:
        """Add a message if it is for the same handler and scope, and there is room. Otherwise stop waiting."""
        # The scope is compared first, so that a message is not decoded again for the batch of each other tenant
        fits = len(self.held) < self.prepared[0].batch.size and self._pipeline.scope_of(held.delivery) == self._scope
        prepared = _prepared(self._pipeline, held) if fits else None
        if prepared is None or prepared.station is not self.prepared[0].station:
            self.is_open = False  # to wait for more would hold up this message
            return False
        self.held.append(held)
        self.prepared.append(prepared)
        if held.key is not None:
            self.keys.add(held.key)
        self.is_open &= len(self.held) < prepared.batch.size
        return True


def _prepared(pipeline: Pipeline, held: InFlight) -> Prepared | None:
    """Return a message ready for a batch, or None if it runs singly, so that its attempts are its own (C4)."""
    delivery = held.delivery
    is_suspect = held.singly or delivery.redelivered or delivery.attempt > 1
    return None if is_suspect else pipeline.prepared(delivery)


class BatchLanes(Dispatcher):
    """Hands deliveries to lanes as `Dispatcher` does.  While one lane gathers a batch, the others take nothing."""

    def __init__(
        self,
        attempts: Attempts,
        settler: Settler,
        observer: Observer,
        context: Context,
        pipeline: Pipeline,
        holdings: InFlightSet,
    ) -> None:
        super().__init__(attempts, settler, observer, context)
        self._pipeline, self._holdings, self._is_gathering = pipeline, holdings, False

    def add(self, received: Iterable[InFlight]) -> None:
        """See `Dispatcher.add`."""
        super().add(received)
        if self._is_gathering:  # one may have the key of a message in the batch, and then no lane was woken
            self._wake_all()

    def halt(self) -> None:
        """See `Dispatcher.halt`.  A batch that is being gathered is released too."""
        super().halt()
        self._wake_all()

    async def work(self) -> None:
        """Run one lane until `close`."""
        waker, task = asyncio.Event(), cast("asyncio.Task[None]", asyncio.current_task())
        while (held := None if self._is_gathering else self._backlog.take(time.monotonic())) or not self._closed:
            if held is None:
                await self._rest(waker, task)
                continue
            batch = None
            if (prepared := _prepared(self._pipeline, held)) is not None:
                batch = await self._gather(_Gathered(self._pipeline, held, prepared), waker, task)
            if batch is not None and (len(batch.held) > 1 or self._halted):
                attempt = self._handle_batch(batch, TimeLimit(task))
            else:
                attempt = self._handle(held, TimeLimit(task), time.monotonic())
            await run_in_context(self._context.copy(), attempt)
            self._wake_all()  # the next messages of its keys may run now, or join a batch

    async def _gather(self, batch: _Gathered, waker: asyncio.Event, task: asyncio.Task[None]) -> _Gathered:
        """Add waiting messages to a batch until it is not open, no more can come, or the lanes halt."""
        seconds = batch.prepared[0].batch.within.total_seconds()
        timer, self._is_gathering = asyncio.get_running_loop().call_later(seconds, self._end_waiting, batch), True
        try:
            self._backlog.offer(batch.admit, batch.keys, time.monotonic())
            while batch.is_open and not self._halted and min(self._holdings.room) > 0:
                await self._rest(waker, task)
                self._backlog.offer(batch.admit, batch.keys, time.monotonic())
        except asyncio.CancelledError:
            self._finish(batch, is_done=False)
            raise
        finally:
            timer.cancel()
            self._is_gathering = False
            self._wake_all()
        return batch

    def _end_waiting(self, batch: _Gathered) -> None:
        batch.is_open = False
        self._wake_all()

    async def _handle_batch(self, batch: _Gathered, limit: TimeLimit) -> None:
        is_done, began = False, time.monotonic()
        self._running += 1
        try:
            is_done = not self._halted and await self._attempts.run_batch(batch.held, batch.prepared, limit)
        finally:
            self._running -= 1
            self._finish(batch, is_done=is_done)
        for held in batch.held if is_done and self._observer.counts else ():
            self._observer.count(held.delivery.message, limit, Ack(held.delivery), began)

    def _finish(self, batch: _Gathered, *, is_done: bool) -> None:
        """Acknowledge the messages of a batch, or let them run singly, or release them if the lanes halt (C8)."""
        if is_done:
            for held in batch.held:
                self._settler.add(Ack(held.delivery))
        elif self._halted or is_stopped():
            self._release([*batch.held, *(held for key in batch.keys for held in self._backlog.take_back(key))])
        else:
            self._backlog.put_back(batch.held)
        for key in batch.keys:
            self._backlog.finish(key)

    def _wake_all(self) -> None:
        while self._resting:
            self._resting.pop().set()
