"""Dead letters across several brokers. Each stays on the broker of its topic, and brokers are connected on demand."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass

from reliamq.brokers.connection import BackgroundConnection, closing_all
from reliamq.brokers.routes import Routes
from reliamq.parts.paging import remove_from, scan_of, unheard
from reliamq.spi import BrokerUnavailable, ConfigurationError, DeadLetterRecord, DeadLetters, Outcome

__all__ = ["open_dead_letters"]

logger = logging.getLogger("reliamq.app")

NO_TOPICS = (
    "the application has several brokers and no topics, so it cannot locate dead letters; "
    "use an application that has the topics"
)


@asynccontextmanager
async def open_dead_letters(routes: Routes) -> AsyncIterator[DeadLetters]:
    """Open the dead letters of all brokers, without waiting for any broker."""
    stores = {name: broker.connection(broker.backend.dead_letters) for name, broker in routes.brokers.items()}
    async with closing_all(stores.values()):
        yield _RoutingDeadLetters(routes, stores)


@dataclass(frozen=True, slots=True)
class _RoutingDeadLetters:
    """The `reliamq.spi.DeadLetters` of several brokers.

    Reads skip an unavailable broker with a warning, and raise only if all brokers are unavailable.
    """

    routes: Routes
    stores: Mapping[str, BackgroundConnection[DeadLetters]]  # by broker name

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        outcomes = {}
        for broker, part in self._split_by_broker(records).items():
            store = await self._connect(broker)
            outcomes[broker] = iter(await store.add(part, deadline=deadline))

        return [next(outcomes[self.routes.require(record.message.topic).name]) for record in records]

    async def remove(self, records: Sequence[DeadLetterRecord], *, progress: Callable[[int], None] = unheard) -> int:
        removed = 0
        for broker, part in self._split_by_broker(records).items():
            removed += await remove_from(await self._connect(broker), part, progress)
        return removed

    async def scan(
        self, *, topic: str | None = None, group: str | None = None
    ) -> AsyncGenerator[Sequence[DeadLetterRecord]]:
        broker_by_topic = self._broker_by_topic(topic)
        brokers = dict.fromkeys(broker_by_topic.values())
        for broker in brokers:
            self.stores[broker].start()

        errors: dict[str, BrokerUnavailable] = {}
        for broker in brokers:
            try:
                async with aclosing(scan_of(await self._connect(broker), topic, group)) as pages:
                    async for page in pages:
                        records = [record for record in page if broker_by_topic.get(record.message.topic) == broker]
                        if records:
                            yield records
            except BrokerUnavailable as error:
                errors[broker] = error

        _report_unavailable(errors, all_failed=len(errors) == len(brokers))

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        if not self.routes.topics:
            raise ConfigurationError(NO_TOPICS)

        broker_by_topic = self._broker_by_topic(topic)
        brokers = dict.fromkeys(broker_by_topic.values())
        await asyncio.gather(*(self.stores[broker].wait_for_first_attempt() for broker in brokers))

        found: list[DeadLetterRecord] = []
        errors: dict[str, BrokerUnavailable] = {}
        for name, broker in broker_by_topic.items():
            if broker in errors:
                continue
            try:
                store = self.stores[broker].require()
                found += await store.find(topic=name, group=group, message_id=message_id, limit=limit)
            except BrokerUnavailable as error:
                errors[broker] = error

        _report_unavailable(errors, all_failed=len(errors) == len(brokers))
        return sorted(found, key=lambda record: record.died_at)[:limit]

    def _broker_by_topic(self, topic: str | None) -> Mapping[str, str]:
        """Return the broker of one topic, or of every topic. Only that broker can replay or remove its dead letters."""
        names = self.routes.topics if topic is None else [topic]
        return {name: self.routes.require(name).name for name in names}

    async def _connect(self, broker: str) -> DeadLetters:
        await self.stores[broker].wait_for_first_attempt()
        return self.stores[broker].require()

    def _split_by_broker(self, records: Sequence[DeadLetterRecord]) -> Mapping[str, Sequence[DeadLetterRecord]]:
        parts: dict[str, list[DeadLetterRecord]] = {}
        for record in records:
            parts.setdefault(self.routes.require(record.message.topic).name, []).append(record)
        return parts


def _report_unavailable(errors: Mapping[str, BrokerUnavailable], *, all_failed: bool) -> None:
    for broker, error in errors.items():
        if all_failed:
            raise error
        logger.warning("skipping the dead letters on broker '%s': %s", broker, error)
