"""Keeps each dead letter on the broker of its topic.  A broker is connected only when it is needed."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass

from reliamq.app.brokers.late import Late, closing_all
from reliamq.app.brokers.routes import Routes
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
    """The :class:`~reliamq.spi.DeadLetters` of several brokers.  stores: those of each broker, by its name."""

    routes: Routes
    stores: Mapping[str, Late[DeadLetters]]

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        outcomes = {}
        for name, own in self._by_broker(records).items():
            outcomes[name] = iter(await (await self._store(name)).add(own, deadline=deadline))
        return [next(outcomes[self.routes.of(one.message.topic).name]) for one in records]

    async def remove(self, records: Sequence[DeadLetterRecord]) -> int:
        return sum([await (await self._store(name)).remove(own) for name, own in self._by_broker(records).items()])

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        """Return the oldest dead letters.  A broker that is away is left out with a warning, unless all are away."""
        if not self.routes.topics:
            raise ConfigurationError(NO_TOPICS)
        # Each topic is asked for by name, because only its own broker can replay or remove its dead letters
        topics = {name: self.routes.of(name).name for name in (self.routes.topics if topic is None else [topic])}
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
