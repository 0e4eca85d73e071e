"""Raw throughput of one broker: reliamq beside the bare client and FastStream.

Each round has fresh topics.  The publishers take short turns, and then each consumer reads what its publisher wrote.
A shared machine changes its speed from second to second, so only ratios within a round count.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing
from functools import partial
from typing import TYPE_CHECKING

from benchmarks import ours
from benchmarks.broker import Broker
from benchmarks.figures import Figures
from benchmarks.measuring import TURN, Clock, Reading, Send, call_in_turns, call_side_by_side, in_turn, rounds
from benchmarks.orders import Order, messages_of
from reliamq.spi import Message

if TYPE_CHECKING:
    from benchmarks.peers.faststream import FastStream

PEER = "FastStream"
WITH_PEER = ("Kafka", "RabbitMQ", "Redis", "Valkey", "NATS")
MIN_MESSAGES = 4_000
"""Fewer messages are handled in a few batches, so their rate is meaningless."""


class Comparison:
    """Measures all contestants on one broker.

    Args:
        broker: The running broker.
        messages: The number of messages that each contestant publishes and consumes in a round.
    """

    def __init__(self, broker: Broker, messages: int) -> None:
        self._broker = broker
        self._messages = messages
        self._figures = Figures()
        self._peer: FastStream | None = None
        self._ready = {
            work: messages_of(range(messages if work == "publish" else min(TURN, messages)), text)
            for work, text in broker.texts.items()
        }

    async def run(self, seconds: float) -> Figures:
        """Run as many rounds as fit into the time."""
        self._figures.versions[self._broker.title] = await self._broker.version()
        if self._broker.title in WITH_PEER:
            async with self._figures.of_peer(PEER):
                from benchmarks.peers.faststream import faststream_on

                self._peer = faststream_on(self._broker)
        gc.freeze()  # as ``reliamq run`` does; otherwise every collection would scan the prebuilt messages
        for number in rounds(seconds):
            async with self._broker.fresh_name() as prefix:
                await self._round(prefix, number)
        return self._figures

    async def _round(self, prefix: str, number: int) -> None:
        async with AsyncExitStack() as stack:
            topics = await self._topics(prefix)
            await self._publish("publish", topics, number, stack)
        for name, turn in in_turn(list(self._consumers(topics).items()), number):
            await self._figures.take("consume", name, turn)
        for work in list(self._ready)[1:]:  # after the consumers, who must not meet these larger orders
            async with AsyncExitStack() as stack:
                await self._publish(work, topics, number, stack)

    async def _topics(self, prefix: str) -> Mapping[str, str]:
        """Return a topic for each publisher.  reliamq creates its own."""
        others = [*self._broker.bare_publishers(), *([PEER] if self._peer else [])]
        topics = {name: f"{prefix}-{index}" for index, name in enumerate([*self._broker.our_urls(), *others])}
        for name in others:
            await self._broker.create(topics[name])
        return topics

    async def _publish(self, work: str, topics: Mapping[str, str], number: int, stack: AsyncExitStack) -> None:
        ready = self._ready[work]
        text = self._broker.texts[work]
        sends: dict[str, Send] = {}
        for name, url in self._broker.our_urls().items():
            sends[name] = await stack.enter_async_context(ours.publishing(url, topics[name], text))
        for name, publishing in self._broker.bare_publishers().items():
            sends[name] = await stack.enter_async_context(publishing(topics[name], ready))
        if self._peer and PEER not in self._figures.absent:
            async with self._figures.of_peer(PEER):
                send = await stack.enter_async_context(self._peer.publishing(topics[PEER], text))
                await send(0)
                sends[PEER] = send
        for name, reading in (await call_in_turns(len(ready), sends, number)).items():
            self._figures.note(work, name, reading)

    def _consumers(self, topics: Mapping[str, str]) -> Mapping[str, Callable[[], Awaitable[Reading]]]:
        urls = self._broker.our_urls()
        bare = topics["bare"]
        return {
            **{name: partial(ours.consume, url, topics[name], self._messages) for name, url in urls.items()},
            "bare": partial(self._bare_consume, bare, validates=False),
            "bare, validating": partial(self._bare_consume, bare, validates=True),
            **(self._peer.consumers(topics[PEER], self._messages) if self._peer else {}),
        }

    async def _bare_consume(self, topic: str, *, validates: bool) -> Reading:
        if validates and not self._broker.keeps_messages:
            await self._fill(topic := f"{topic}-again", self._ready["publish"])
        clock = Clock(self._messages)
        async with aclosing(self._broker.bare_batches(topic)) as batches:
            while not clock.finished.is_set():
                bodies = await anext(batches)
                for body in bodies if validates else ():
                    Order.model_validate_json(body)
                clock.handled(len(bodies))
        return clock.reading

    async def _fill(self, topic: str, ready: Sequence[Message]) -> None:
        await self._broker.create(topic)
        async with self._broker.bare_publishing(topic, ready) as send:
            await call_side_by_side(len(ready), send)


def main(kind: type[Broker], **others: type[Broker]) -> None:
    """Run three rounds, and print their figures. Each keyword adds a flag that selects another broker."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("messages", nargs="?", type=int, default=kind.messages, help="for each contestant and round")
    for flag, other in others.items():
        parser.add_argument(f"--{flag}", dest="kind", action="store_const", const=other, help=f"on {other.title}")
    given = parser.parse_args(namespace=argparse.Namespace(kind=kind))
    logging.disable()
    with given.kind.running() as broker:
        asyncio.run(Comparison(broker, max(MIN_MESSAGES, given.messages)).run(seconds=1)).show()
