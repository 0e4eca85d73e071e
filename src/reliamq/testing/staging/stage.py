"""Lets a test drive its application: publish, let it finish, move the time, and look at what happened."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, TypedDict, TypeVar, Unpack

from pydantic import BaseModel

from reliamq.app import Reliamq
from reliamq.spi import Confirmation, DeadLetterRecord, Message, Retry
from reliamq.spi.arguments import check_time, need
from reliamq.spi.messages import NO_HEADERS
from reliamq.testing.staging.broker import StagedBackend
from reliamq.testing.staging.clock import StageClock, check_time_runs
from reliamq.testing.staging.ledger import Ledger
from reliamq.testing.staging.outbox import StagedOutbox
from reliamq.testing.staging.surroundings import StagedSurroundings
from reliamq.testing.staging.worker import StagedWorker
from reliamq.topics import Topic

__all__ = ["Stage"]

M = TypeVar("M", bound=BaseModel)
MOST_STEPS = 1000
SHOWN = 5


class Length(TypedDict, total=False):
    days: float
    hours: float
    minutes: float
    seconds: float


class Stage:
    """An application that runs for a test; `reliamq.testing.run` makes it.

    Handlers start at the first call of `settled` or `advance`.  The outbox is sent only during these calls.
    app: the application, which is open.  patience: how long in real time those calls wait for handlers.
    """

    def __init__(
        self,
        app: Reliamq,
        surroundings: StagedSurroundings,
        backend: StagedBackend,
        clock: StageClock,
        ledger: Ledger,
        worker: StagedWorker,
        outbox: StagedOutbox | None,
    ) -> None:
        self.app, self.patience = app, timedelta(seconds=60 if backend.capabilities.networked else 30)
        self._surroundings, self._backend, self._clock = surroundings, backend, clock
        self._ledger, self._worker, self._outbox = ledger, worker, outbox

    # --- preparing -------------------------------------------------------------------------------------------------

    def replace(self, kind: type, value: object) -> None:
        """Give handlers `value`, which may be of any class, in place of what `app.provide` has for `kind`.

        Raises ConfigurationError if the application does not provide this type.
        """
        names = [one.__name__ for one in self.app.provided]
        need(kind in self.app.provided, "replace: kind", f"a type that the application provides, {names}", kind)
        self._surroundings.replaced[kind] = value
        self._worker.is_outdated = True

    @property
    def deliver_twice(self) -> bool:
        """True if each message is delivered again after its handler has succeeded.  A test may set it."""
        return self._surroundings.delivers_twice

    @deliver_twice.setter
    def deliver_twice(self, twice: bool) -> None:
        self._surroundings.delivers_twice = twice

    # --- doing -----------------------------------------------------------------------------------------------------

    async def publish(
        self, topic: Topic[M], model: M, *, id: str | None = None, headers: Mapping[str, str] = NO_HEADERS
    ) -> Confirmation:
        """Publish a message, as another program would; see `reliamq.Topic.publish`."""
        self._check(topic)
        check_time_runs()
        return await topic.publish(model, id=id, headers=headers)

    async def settled(self) -> None:
        """Send the outbox and run handlers, until each message is finished, a dead letter, or waits for its time.

        Raises TimeoutError that names the unfinished messages after `patience`, and any error that ends the worker.
        """
        check_time_runs()
        await self._worker.start()
        try:
            async with asyncio.timeout(self.patience.total_seconds()) as limit:
                while await self._round():
                    pass
        except TimeoutError:
            if not limit.expired():
                raise
            raise TimeoutError(self._unsettled()) from None

    async def _round(self) -> bool:
        """Wait for the handlers, and then send what they have added.  Return whether there was anything to send."""
        while self._ledger.busy():
            self._worker.check()
            self._ledger.changed.clear()
            await self._ledger.changed.wait()
        self._worker.check()
        has_sent = self._outbox is not None and await self._outbox.send(self._surroundings.registry)
        return has_sent or bool(self._ledger.busy())

    def _unsettled(self) -> str:
        if not (busy := self._ledger.busy()):
            return "the outbox could not be emptied; is a transaction still open, or does a handler add without end?"
        some = [f"{one.message.id} of topic '{one.message.topic}' in group '{one.group}'" for one in busy[:SHOWN]]
        return (
            f"{len(busy)} messages are unfinished after {self.patience.total_seconds():g} s: {', '.join(some)}; "
            "does a handler hang, or publish without end?  If it is only slow, raise stage.patience"
        )

    async def advance(self, by: timedelta | None = None, **length: Unpack[Length]) -> None:
        """Move the stage's clock forward, and handle each retry, delayed message and scheduled run at its time.

        length: `days`, `hours`, `minutes` or `seconds`, which are added to `by`.
        Without a length it moves until no retry and no delayed message waits any more.  `datetime.now()` stays real.
        Raises what `settled` does, and TimeoutError if without a length there is no end, as during an outage.
        """
        if by is not None:
            check_time("advance: by", by, may_be_zero=True)
        check_time("advance: the length", whole := (by or timedelta(0)) + timedelta(**length), may_be_zero=True)
        await self.settled()
        if by is None and not length:
            await self._advance_to_the_end()
        else:
            await self._advance_to(self._clock.now() + whole.total_seconds())

    async def _advance_to(self, goal: float) -> None:
        while self._clock.now() < goal:
            next_run = None if self._outbox is None else self._outbox.next_run
            self._clock.move_past(min(one for one in (goal, self._next_due(), next_run) if one is not None))
            await self.settled()

    async def _advance_to_the_end(self) -> None:
        for _ in range(MOST_STEPS):
            if (due := self._next_due()) is None:
                return
            await self._advance_to(due)
        raise TimeoutError(
            f"messages still wait after the clock was moved {MOST_STEPS} times; say how far: stage.advance(minutes=10)"
        )

    def _next_due(self) -> float | None:
        later = None if self._outbox is None else self._outbox.next_later
        return min((one for one in (self._ledger.next_due(), later) if one is not None), default=None)

    # --- looking ---------------------------------------------------------------------------------------------------

    @property
    def now(self) -> datetime:
        """The time on the stage's clock."""
        return datetime.fromtimestamp(self._clock.now(), UTC)

    def published(self, topic: Topic[M]) -> list[M]:
        """Return the models of all messages that the broker has taken for a topic, the test's own included."""
        self._check(topic)
        return [topic.decode(one) for one in self._ledger.published if one.topic == topic.name]

    @property
    def retried(self) -> Sequence[Retry]:
        """A retry for each failed attempt that was not the last, with its `reason`, `delay` and `delivery`."""
        return list(self._ledger.retried)

    @property
    def dead_letters(self) -> Sequence[DeadLetterRecord]:
        """The messages that were given up, oldest first."""
        return list(self._backend.letters.records)

    @property
    def outbox(self) -> Sequence[Message]:
        """The committed messages that are not sent yet, and after them those for later."""
        return [] if self._outbox is None else self._outbox.messages()

    def _check(self, topic: Topic[Any]) -> None:
        is_known = isinstance(topic, Topic) and self.app.topics.get(topic.name) is topic
        need(is_known, "topic", f"one of the application's topics, {list(self.app.topics)}", topic)
