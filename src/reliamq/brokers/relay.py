"""Sends the batches of a relay, which mix the topics of several brokers.

The relay waits for a whole batch, so an unresponsive broker would slow down all the others. Each broker therefore has a
circuit breaker: after a batch without any verdict, its messages are rejected at once as unavailable until it responds
again. They stay in the outbox, and no attempt is counted (O5).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Hashable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial

import anyio

from reliamq.brokers.connection import closing_all, wait_for_first_attempts
from reliamq.brokers.contract import OpenPublisher
from reliamq.brokers.routes import Broker, Routes, describe_unknown_topic
from reliamq.brokers.splitting import send_in_parts
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.holds import HeldBack
from reliamq.runtime.tasks import background_tasks
from reliamq.spi import BrokerUnavailable, Confirmation, Message, Outcome, Publisher, Rejection, RejectionReason

__all__ = ["open_batch_router"]

logger = logging.getLogger("reliamq.outbox")

CONNECT_SECONDS = 2.0
"""How long the first batch waits for the brokers, so that it is not rejected only because they are still connecting."""


@asynccontextmanager
async def open_batch_router(routes: Routes, connect: OpenPublisher) -> AsyncIterator[Publisher]:
    """Open a publisher that sends each message to the broker of its topic."""
    senders = {broker.name: _BrokerSender(broker, connect) for broker in routes.in_use()}
    connections = [sender.connection for sender in senders.values()]

    async with closing_all(connections), background_tasks(*(sender.probe_while_down() for sender in senders.values())):
        await wait_for_first_attempts(connections, CONNECT_SECONDS)
        yield _BatchRouter(routes, senders)


class _BrokerSender:
    """Sends messages to one broker, behind a circuit breaker."""

    def __init__(self, broker: Broker, connect: OpenPublisher) -> None:
        self._broker = broker
        self._is_down = asyncio.Event()
        self.connection = broker.audited_connection(partial(connect, broker.backend))

    async def send(self, batch: Sequence[Message], deadline: float, chained: bool) -> Sequence[Outcome]:
        if self._is_down.is_set():
            return _reject_as_unavailable(batch, f"{self._broker} does not answer")

        try:
            outcomes = await self.connection.require().send(batch, deadline=deadline, chained=chained)
        except BrokerUnavailable as error:
            outcomes = _reject_as_unavailable(batch, str(error), error)

        if self.connection.client is not None and not any(map(_is_verdict, outcomes)):
            self._is_down.set()
        return outcomes

    async def probe_while_down(self) -> None:
        """Close the circuit breaker whenever the broker responds again, until cancelled."""
        while await self._is_down.wait():
            delay = RetryDelay(first=0.2, ceiling=2.0)
            while not await self._probe():  # noqa: ASYNC110  # a broker does not announce its recovery
                await anyio.sleep(delay.longer())
            self._is_down.clear()

    async def _probe(self) -> bool:
        try:
            async with self._broker.backend.storage():
                return True
        except Exception as error:  # any other error also hits the next batch, and the relay handles it there
            logger.debug("probing %s failed: %s", self._broker, error)
            return not isinstance(error, BrokerUnavailable)


class _BatchRouter:
    """A `reliamq.spi.Publisher` that splits a batch by broker, and sends the parts concurrently."""

    gathering_rounds = 1

    def __init__(self, routes: Routes, senders: Mapping[str, _BrokerSender]) -> None:
        self._routes = routes
        self._senders = senders

    def route(self, message: Message) -> Hashable:
        return self._sender_for(message.topic)

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        async def send_part(sender: _BrokerSender | None, part: Sequence[Message]) -> Sequence[Outcome]:
            return _reject_unknown_topics(part) if sender is None else await sender.send(part, deadline, chained)

        senders = {topic: self._sender_for(topic) for topic in {message.topic for message in batch}}
        return await send_in_parts(batch, senders, send_part)

    def _sender_for(self, topic: str) -> _BrokerSender | None:
        broker = self._routes.find(topic)
        return None if broker is None else self._senders.get(broker.name)


def _is_verdict(outcome: Outcome) -> bool:
    return isinstance(outcome, Confirmation | HeldBack) or (
        isinstance(outcome, Rejection) and outcome.reason.judges_message
    )


def _reject_as_unavailable(batch: Sequence[Message], detail: str, cause: Exception | None = None) -> Sequence[Outcome]:
    return [Rejection(message.id, RejectionReason.UNAVAILABLE, detail, cause) for message in batch]


def _reject_unknown_topics(batch: Sequence[Message]) -> Sequence[Outcome]:
    # These rows stay pending and are not parked, because the relay of a newer deployment may know their topic
    return [
        Rejection(message.id, RejectionReason.UNAVAILABLE, describe_unknown_topic(message.topic)) for message in batch
    ]
