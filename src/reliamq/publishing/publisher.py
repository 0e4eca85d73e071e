"""Publishes an application's messages.  Many callers share one batch, but each gets the outcome of its own message.

By its deadline, a caller gets a confirmation or an exception: `Rejected` (certainly not stored) or `Unconfirmed`
(perhaps stored) (P2).  Until then, a message that may be missing is sent again with the same id (P4).  Batches of one
route, such as a partition, are sent one after another.  Different routes do not wait for each other (P5).
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Hashable, Iterable, Sequence
from datetime import timedelta
from operator import attrgetter

import anyio
from anyio.abc import TaskGroup

from reliamq.publishing.in_flight import InFlight
from reliamq.runtime.backoff import RetryDelay
from reliamq.spi import (
    BrokerUnavailable,
    Confirmation,
    InDoubt,
    Message,
    Outcome,
    Publisher,
    Rejection,
    RejectionReason,
    Unconfirmed,
)

__all__ = ["ConfirmingPublisher"]

EXPIRY_CHECK_SECONDS = 0.05
GRACE_SECONDS = 1.0  # in which the publisher itself says that a message is late
EXPIRES = attrgetter("expires")


class ConfirmingPublisher:
    """Sends the messages of many callers through one publisher of a backend, as long as a task runs `run`.

    max_messages, max_bytes: how much may be in flight at once (P6).
    """

    def __init__(
        self,
        publisher: Publisher,
        *,
        batch: int = 512,
        max_messages: int = 10_000,
        max_bytes: int = 64 * 1024 * 1024,
    ) -> None:
        self._publisher, self._batch, self._max_messages, self._max_bytes = publisher, batch, max_messages, max_bytes
        self._outstanding: dict[InFlight, None] = {}  # in the order of the calls
        self._before_room: deque[InFlight] = deque()  # they wait until less is in flight
        self._routes: dict[Hashable, deque[InFlight]] = {}  # each has a task that sends its messages
        self._messages = self._bytes = 0  # in flight
        self._tasks: TaskGroup | None = None
        self._loop: asyncio.AbstractEventLoop | None = None  # the event loop of these tasks
        self._closed, self._drained = False, asyncio.Event()

    # --- callers ---------------------------------------------------------------------------------------------------

    def publish(self, message: Message, *, deadline: timedelta) -> Awaitable[Confirmation]:
        """Send a message, and return an awaitable for its confirmation.  deadline: how long to wait for it.

        Raises Rejected or Unconfirmed, at once or when awaited.
        """
        if self._closed:
            raise Unconfirmed(message.topic, message.id, "the publisher is closed; the message was not sent")
        loop = asyncio.get_running_loop()
        if self._loop is not None and self._loop is not loop:  # another thread calls
            return self._publish_from_outside(message, deadline, self._loop)
        waiting = InFlight(message, time.monotonic() + deadline.total_seconds(), loop.create_future())
        self._outstanding[waiting] = None
        if self._before_room or not self._admit(waiting):
            self._before_room.append(waiting)
        return waiting.outcome  # if it is cancelled, the message is withdrawn, unless it was sent already

    def _admit(self, waiting: InFlight) -> bool:
        """Queue a message for sending, or return False if too much is in flight."""
        size = self._bytes + waiting.message.size
        # If nothing is in flight, the message may have any size
        if self._messages and (self._messages >= self._max_messages or size > self._max_bytes):
            return False
        waiting.admitted = True
        self._messages += 1
        self._bytes = size
        route = self._publisher.route(waiting.message)
        queue = self._routes.get(route)
        if queue is not None:
            queue.append(waiting)
            return True
        self._routes[route] = deque((waiting,))
        if self._tasks is not None:
            self._tasks.start_soon(self._work_off, route)
        return True

    async def _publish_from_outside(
        self, message: Message, deadline: timedelta, home: asyncio.AbstractEventLoop
    ) -> Confirmation:
        """Publish in `home`, the event loop of the publisher, while the caller waits in its own event loop."""

        async def publish() -> Confirmation:
            return await self.publish(message, deadline=deadline)

        outcome = asyncio.run_coroutine_threadsafe(publish(), home)
        with anyio.move_on_after(deadline.total_seconds() + GRACE_SECONDS):
            return await asyncio.wrap_future(outcome)
        raise Unconfirmed(
            message.topic,
            message.id,
            "the event loop that opened the application is blocked or stopped; in an async test a synchronous client "
            "such as TestClient blocks it, so use httpx.AsyncClient with httpx.ASGITransport",
        )

    def _forget(self, those: Iterable[InFlight]) -> None:
        """Forget messages whose callers have an outcome or left, and queue others that waited for room."""
        for waiting in those:  # some may be forgotten already
            if self._outstanding.pop(waiting, waiting) is None and waiting.admitted:
                self._messages -= 1
                self._bytes -= waiting.message.size
        while self._before_room and (self._before_room[0].outcome.done() or self._admit(self._before_room[0])):
            self._before_room.popleft()
        if self._closed and not self._outstanding:
            self._drained.set()

    async def drain(self, deadline: timedelta) -> Sequence[str]:
        """Accept no more messages, wait for outstanding outcomes, and return the ids of messages that got none (P7)."""
        self._closed = True
        self._forget(())
        with anyio.move_on_after(deadline.total_seconds()):
            await self._drained.wait()
        left = [waiting.message.id for waiting in self._outstanding if not waiting.outcome.done()]
        self._end(list(self._outstanding), "the publisher was closed before the broker confirmed")
        return left

    # --- sending ---------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Send messages until cancelled."""
        try:
            async with anyio.create_task_group() as tasks:
                self._tasks, self._loop = tasks, asyncio.get_running_loop()
                for route in self._routes:
                    tasks.start_soon(self._work_off, route)
                tasks.start_soon(self._expire)
        finally:
            self._closed, self._tasks = True, None
            self._end(list(self._outstanding), "the publisher stopped before the broker confirmed")

    async def _work_off(self, route: Hashable) -> None:
        """Send the waiting messages of one route, such as a partition, batch after batch, until none is left."""
        queue, pause = self._routes[route], RetryDelay()
        while batch := self._take(queue):
            again = await self._send(batch)
            if again:
                queue.extendleft(reversed(again))
                await anyio.sleep(pause.longer())
            else:
                pause.reset()
                # Callers who have their outcome publish again, and these messages fit into the next batch.
                for _ in range(self._publisher.gathering_rounds):
                    await asyncio.sleep(0)
        del self._routes[route]

    def _take(self, queue: deque[InFlight]) -> list[InFlight]:
        """Remove the next batch of messages from a queue, and return it."""
        now = time.monotonic()
        while queue:
            batch = [queue.popleft() for _ in range(min(len(queue), self._batch))]
            # After their deadline, callers could not hear whether their messages are stored
            if self._end_late(batch, now):
                batch = [waiting for waiting in batch if not waiting.outcome.done()]
            if batch:
                return batch
        return []

    async def _send(self, batch: list[InFlight]) -> list[InFlight]:
        """Send a batch, and return the messages that must be sent again, in order."""
        deadline = max(map(EXPIRES, batch))
        messages = [waiting.message for waiting in batch]
        for waiting in batch:
            waiting.refused = None  # it is sent again and may be stored
        try:
            outcomes: Sequence[Outcome] = await self._publisher.send(messages, deadline=deadline)
        except BrokerUnavailable as error:
            outcomes = [Rejection(one.id, RejectionReason.UNAVAILABLE, str(error), error) for one in messages]
        except Exception as error:  # a fault of the backend, after which all messages are in doubt
            outcomes = [InDoubt(message.id, f"the backend failed: {error!r}", error) for message in messages]
            if len(batch) > 1:  # perhaps one message is the cause, so each is sent alone
                for waiting, outcome in zip(batch, outcomes, strict=True):
                    waiting.conclude(outcome)
                return [left for waiting in batch for left in await self._send([waiting])]
        again = [waiting for waiting, outcome in zip(batch, outcomes, strict=True) if not waiting.conclude(outcome)]
        self._forget([waiting for waiting in batch if waiting.outcome.done()] if again else batch)
        return again

    async def _expire(self) -> None:
        """Raise an error in each caller at its deadline."""
        # One task for all costs less than a timer for each caller
        while True:
            await anyio.sleep(EXPIRY_CHECK_SECONDS)
            if self._end_late(self._outstanding, time.monotonic()):
                # Behind a route that is stuck, messages without a caller would pile up (P6).
                for queue in (self._before_room, *self._routes.values()):
                    left = [waiting for waiting in queue if not waiting.outcome.done()]
                    if len(left) < len(queue):
                        queue.clear()
                        queue.extend(left)

    def _end_late(self, those: Iterable[InFlight], now: float) -> bool:
        """Forget messages past their deadline or without a waiting caller, and return whether there were any."""
        late = [waiting for waiting in those if waiting.expires <= now or waiting.outcome.done()]
        if late:
            self._end(late, "the broker did not confirm by the deadline")
        return bool(late)

    def _end(self, those: Sequence[InFlight], why: str) -> None:
        """Forget messages, and raise Rejected or Unconfirmed in callers who still wait.  why: the reason in words."""
        for waiting in those:
            if not waiting.outcome.done():
                room = "" if waiting.admitted else f"; it was not sent, because {self._messages} others are in flight"
                waiting.outcome.set_exception(waiting.error(why + room))
        self._forget(those)
