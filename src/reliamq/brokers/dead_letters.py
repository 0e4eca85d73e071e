"""Keeps each dead letter on the broker of its topic.  A broker is connected only when it is needed."""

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
    "the application has several brokers and no topics, so it does not know where to look for dead letters; "
    "use an application that has the topics"
)


@asynccontextmanager
async def open_dead_letters(routes: Routes) -> AsyncIterator[DeadLetters]:
    """Open the dead letters of all brokers, without waiting for any broker."""
    stores = {name: broker.late(broker.backend.dead_letters) for name, broker in routes.brokers.items()}
    async with closing_all(stores.values()):
        yield _DeadLetters(routes, stores)


@dataclass(frozen=True, slots=True)
class _DeadLetters:
    """The `reliamq.spi.DeadLetters` of several brokers.  stores: those of each broker, by its name."""

    routes: Routes
    stores: Mapping[str, BackgroundConnection[DeadLetters]]

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        outcomes = {}
        for name, own in self._by_broker(records).items():
            outcomes[name] = iter(await (await self._store(name)).add(own, deadline=deadline))
        return [next(outcomes[self.routes.of(one.message.topic).name]) for one in records]

    async def remove(self, records: Sequence[DeadLetterRecord], *, progress: Callable[[int], None] = unheard) -> int:
        by_broker = self._by_broker(records).items()
        return sum([await remove_from(await self._store(name), own, progress) for name, own in by_broker])

    async def scan(
        self, *, topic: str | None = None, group: str | None = None
    ) -> AsyncGenerator[Sequence[DeadLetterRecord], None]:
        """Scan one broker after another.  A broker that is away is left out with a warning, unless all are away."""
        topics, away = self._brokers_of(topic), dict[str, BrokerUnavailable]()
        brokers = dict.fromkeys(topics.values())
        for broker in brokers:
            self.stores[broker].begin()
        for broker in brokers:
            try:
                async with aclosing(scan_of(await self._store(broker), topic, group)) as pages:
                    async for page in pages:
                        if own := [one for one in page if topics.get(one.message.topic) == broker]:
                            yield own
            except BrokerUnavailable as error:
                away[broker] = error
        _tell(away, of_all=len(away) == len(brokers))

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        """Return the oldest dead letters.  A broker that is away is left out with a warning, unless all are away."""
        if not self.routes.topics:
            raise ConfigurationError(NO_TOPICS)
        topics = self._brokers_of(topic)
        brokers = dict.fromkeys(topics.values())
        await asyncio.gather(*(self.stores[name].try_once() for name in brokers))
        found: list[DeadLetterRecord] = []
        away: dict[str, BrokerUnavailable] = {}
        for name, broker in topics.items():
            try:
                if broker not in away:
                    store = self.stores[broker].now()
                    found += await store.find(topic=name, group=group, message_id=message_id, limit=limit)
            except BrokerUnavailable as error:
                away[broker] = error
        _tell(away, of_all=len(away) == len(brokers))
        return sorted(found, key=lambda one: one.died_at)[:limit]

    def _brokers_of(self, topic: str | None) -> Mapping[str, str]:
        """Return the broker of a topic, or of each topic.  Only that broker can replay or remove its dead letters."""
        return {name: self.routes.of(name).name for name in (self.routes.topics if topic is None else [topic])}

    async def _store(self, broker: str) -> DeadLetters:
        await self.stores[broker].try_once()
        return self.stores[broker].now()

    def _by_broker(self, records: Sequence[DeadLetterRecord]) -> Mapping[str, Sequence[DeadLetterRecord]]:
        found: dict[str, list[DeadLetterRecord]] = {}
        for one in records:
            found.setdefault(self.routes.of(one.message.topic).name, []).append(one)
        return found


def _tell(away: Mapping[str, BrokerUnavailable], *, of_all: bool) -> None:
    for name, error in away.items():
        if of_all:
            raise error
        logger.warning("the dead letters on broker '%s' are left out: %s", name, error)
