"""Sends the batches of a relay, which mix the topics of all brokers.

The relay waits for a whole batch.  So a broker that has let it wait in vain gets no messages until it answers again,
and its rows are rejected at once as unavailable.  They stay in the outbox, and no attempt counts (O5).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Hashable, Mapping, Sequence
from contextlib import asynccontextmanager

import anyio

from reliamq.brokers.broker import Broker
from reliamq.brokers.connection import closing_all, try_all
from reliamq.brokers.routes import Routes, unknown_topic
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.tasks import background_tasks
from reliamq.spi import (
    BrokerUnavailable,
    Confirmation,
    Message,
    Outcome,
    Publisher,
    Rejection,
    RejectionReason,
)

__all__ = ["Observed", "open_sender"]

logger = logging.getLogger("reliamq.outbox")
Observed = Callable[[Publisher, str], Publisher]
"""Takes a publisher and the name of its backend, and returns the publisher with metrics and traces."""
CONNECT_SECONDS = 2.0
"""How long the first batch waits for the brokers, so that it is not rejected only because they are still connecting."""


@asynccontextmanager
async def open_sender(routes: Routes, observed: Observed) -> AsyncIterator[Publisher]:
    """Open a publisher that sends each message to the broker of its topic."""
    lines = {broker.name: _Line(broker, observed) for broker in routes.in_use()}
    publishers = [line.publisher for line in lines.values()]
    async with closing_all(publishers), background_tasks(*(line.keep_watch() for line in lines.values())):
        await try_all(publishers, CONNECT_SECONDS)
        yield _Sender(routes, lines)


class _Line:
    """Sends messages to one broker, as long as the broker answers."""

    def __init__(self, broker: Broker, observed: Observed) -> None:
        @asynccontextmanager
        async def opening() -> AsyncIterator[Publisher]:
            async with broker.backend.publisher() as sender:
                yield observed(sender, broker.backend.name)

        self._broker, self.publisher, self._is_silent = broker, broker.audited(opening), asyncio.Event()

    async def send(self, batch: Sequence[Message], deadline: float, chained: bool) -> Sequence[Outcome]:
        if self._is_silent.is_set():
            return _unavailable(batch, f"{self._broker} does not answer")
        try:
            outcomes = await self.publisher.now().send(batch, deadline=deadline, chained=chained)
        except BrokerUnavailable as error:
            outcomes = _unavailable(batch, str(error), error)
        if self.publisher.part is not None and not any(map(_is_an_answer, outcomes)):
            self._is_silent.set()
        return outcomes

    async def keep_watch(self) -> None:
        """Whenever the broker is silent, find out when it answers again, until cancelled."""
        while await self._is_silent.wait():
            pause = RetryDelay(first=0.2, ceiling=2.0)
            while not await self._answers():  # noqa: ASYNC110  # a broker does not say when it is back
                await anyio.sleep(pause.longer())
            self._is_silent.clear()

    async def _answers(self) -> bool:
        try:
            async with self._broker.backend.storage():
                return True
        except Exception as error:  # the next batch meets any other error too, and then the relay judges it
            logger.debug("%s was asked whether it is back: %s", self._broker, error)
            return not isinstance(error, BrokerUnavailable)


class _Sender:
    """A `reliamq.spi.Publisher` that sends the messages of a batch to all their brokers at the same time."""

    gathering_rounds = 1

    def __init__(self, routes: Routes, lines: Mapping[str, _Line]) -> None:
        self._routes, self._lines = routes, lines

    def route(self, message: Message) -> Hashable:
        return self._line_of(message.topic)

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        lines = {topic: self._line_of(topic) for topic in {one.topic for one in batch}}
        answers = {}

        async def send_on(line: _Line | None) -> None:
            own = [one for one in batch if lines[one.topic] is line]
            answers[line] = iter(_not_known(own) if line is None else await line.send(own, deadline, chained))

        for error in await asyncio.gather(*map(send_on, set(lines.values())), return_exceptions=True):
            if error is not None:
                raise error
        return [next(answers[lines[one.topic]]) for one in batch]

    def _line_of(self, topic: str) -> _Line | None:
        broker = self._routes.find(topic)
        return None if broker is None else self._lines.get(broker.name)


def _is_an_answer(outcome: Outcome) -> bool:
    return isinstance(outcome, Confirmation) or (isinstance(outcome, Rejection) and outcome.reason.judges_message)


def _unavailable(batch: Sequence[Message], why: str, cause: Exception | None = None) -> Sequence[Outcome]:
    return [Rejection(one.id, RejectionReason.UNAVAILABLE, why, cause) for one in batch]


def _not_known(batch: Sequence[Message]) -> Sequence[Outcome]:
    # These rows wait and are not parked, because the relay of a newer version may know their topic
    return [Rejection(one.id, RejectionReason.UNAVAILABLE, unknown_topic(one.topic)) for one in batch]
