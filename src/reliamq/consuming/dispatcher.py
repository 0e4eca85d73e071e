"""Lanes: a fixed number of tasks that each run one handler after another."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from contextvars import Context
from typing import cast

from reliamq.consuming.attempt import Attempts
from reliamq.consuming.context import run_in_context
from reliamq.consuming.in_flight import InFlight
from reliamq.consuming.keyed_queue import KeyedQueue
from reliamq.consuming.observer import Observer
from reliamq.consuming.retry import Disposition
from reliamq.consuming.settlement import Settler, goes_back
from reliamq.consuming.time_limit import TimeLimit, is_stopped, take_back_cancellations
from reliamq.spi import Ack, Release
from reliamq.telemetry.logs import handling

__all__ = ["Dispatcher"]


class Dispatcher:
    """Hands the deliveries of one group member to its lanes, which are the tasks that run handlers."""

    def __init__(self, attempts: Attempts, settler: Settler, observer: Observer, context: Context) -> None:
        self._attempts, self._settler, self._observer = attempts, settler, observer
        self._backlog = KeyedQueue()
        self._context = context  # each attempt runs in a copy of the worker's context
        self._resting: list[asyncio.Event] = []
        self._running = 0
        self._closed = False
        self._halted = False  # no lane begins another message, because the group is paused or the member stops

    @property
    def idle(self) -> bool:
        """True if at least one lane has nothing to do."""
        return bool(self._resting)

    @property
    def runnable(self) -> int:
        """How many attempts are running, or could start as soon as a lane is free."""
        return self._running + self._backlog.ready

    def release_ready(self) -> None:
        """Release the deliveries that wait only for a free lane, so that other workers can take them."""
        self._release(self._backlog.take_ready())

    def expect(self) -> None:
        """Stop refusing keys whose messages went back to the broker, because the next `receive` may bring them."""
        self._halted = False
        self._backlog.expect()

    def add(self, received: Iterable[InFlight]) -> None:
        """Give each delivery to a lane, or back to the broker if an earlier message of its key went back."""
        for held in received:
            if self._halted or self._backlog.refuses(held):
                self._release([held])
            elif self._backlog.add(held) and self._resting:
                self._resting.pop().set()

    def release_behind_stuck(self, *, seconds: float) -> bool:
        """Release what waits behind a message that has run for `seconds`.  Return whether anything was released."""
        waiting = self._backlog.take_behind_stuck(before=time.monotonic() - seconds)
        self._release(waiting)
        return bool(waiting)

    def halt(self) -> None:
        """Release the deliveries that no lane has taken, and all that still come, until `expect`."""
        self._halted = True
        self._release(self._backlog.clear())

    def close(self) -> None:
        """Give back to the broker what no lane has taken, and let each lane end after its current message."""
        self._closed = True
        self.halt()
        for waker in self._resting:
            waker.set()

    async def work(self) -> None:
        """Run one lane: handle one delivery after another until `close`."""
        waker, task = asyncio.Event(), cast("asyncio.Task[None]", asyncio.current_task())
        while True:
            held = self._backlog.take(now := time.monotonic())
            if held is not None:
                await run_in_context(self._context.copy(), self._handle(held, TimeLimit(task), now))
            elif self._closed:
                return
            else:
                await self._rest(waker, task)

    async def _handle(self, held: InFlight, limit: TimeLimit, began: float) -> None:
        """Run one attempt.  A cancellation releases the message, and the attempt does not count (C8)."""
        conclusion: Disposition | None = None
        delivery, observer = held.delivery, self._observer
        handling.set(delivery)
        traced = observer.enter_trace(delivery) if observer.traces else None
        self._running += 1
        try:
            conclusion = await self._attempts.run(held, limit)
        finally:
            self._running -= 1
            conclusion = conclusion or Release(delivery)
            self._settler.add(conclusion)
            if type(conclusion) is not Ack and goes_back(conclusion):
                self._release(self._backlog.take_back(held.key))
            self._backlog.finish(held.key)
            if observer.counts:
                observer.count(delivery.message, limit, conclusion, began)
            if traced is not None:
                observer.leave_trace(traced, limit, conclusion)

    async def _rest(self, waker: asyncio.Event, task: asyncio.Task[None]) -> None:
        """Wait until `add` or `close` wakes this lane."""
        waker.clear()
        self._resting.append(waker)
        try:
            await waker.wait()
        except asyncio.CancelledError:
            if is_stopped():
                raise
            take_back_cancellations(task)  # a timer of a handler that has ended rang
            if waker in self._resting:
                self._resting.remove(waker)

    def _release(self, waiting: Iterable[InFlight]) -> None:
        for held in waiting:
            self._settler.add(Release(held.delivery))
