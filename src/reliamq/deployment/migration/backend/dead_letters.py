"""The dead letters of both brokers of a migration."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Hashable, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass

from reliamq.brokers.connection import BackgroundConnection, closing_all
from reliamq.brokers.routes import Broker
from reliamq.deployment.migration.leftovers import as_moved
from reliamq.parts.identity import qualified_id
from reliamq.parts.paging import remove_from, scan_of, unheard
from reliamq.spi import DeadLetterRecord, DeadLetters, Outcome

__all__ = ["open_dead_letters"]


@asynccontextmanager
async def open_dead_letters(brokers: Sequence[Broker]) -> AsyncIterator[DeadLetters]:
    """Open the dead letters of these brokers, without waiting for any. New ones are stored on the first."""
    stores = [broker.connection(broker.backend.dead_letters) for broker in brokers]
    async with closing_all(stores):
        yield _CombinedDeadLetters(stores)


@dataclass(frozen=True, slots=True)
class _CombinedDeadLetters:
    """A `reliamq.spi.PagedDeadLetters` that needs all its brokers, because a partial list would look complete.

    It reads the previous broker first, so that it finds a dead letter that is moved meanwhile.
    """

    stores: Sequence[BackgroundConnection[DeadLetters]]

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        return await (await _connect(self.stores[0])).add(records, deadline=deadline)

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        found: list[DeadLetterRecord] = []
        for store in await self._connect_all():
            found += await store.find(topic=topic, group=group, message_id=message_id, limit=limit)

        newest: dict[Hashable, DeadLetterRecord] = {}
        for record in sorted(found, key=lambda record: record.died_at):
            newest[record.message.topic, record.group, qualified_id(record.message)] = record
        return sorted(newest.values(), key=lambda record: record.died_at)[:limit]

    async def scan(
        self, *, topic: str | None = None, group: str | None = None
    ) -> AsyncGenerator[Sequence[DeadLetterRecord]]:
        for store in await self._connect_all():
            async with aclosing(scan_of(store, topic, group)) as pages:
                async for page in pages:
                    yield page

    async def remove(self, records: Sequence[DeadLetterRecord], *, progress: Callable[[int], None] = unheard) -> int:
        *previous, new = await self._connect_all()
        removed = 0
        for store in previous:
            removed += await remove_from(store, records)

        removed += await remove_from(new, records, progress)
        if removed < len(records):  # some were moved after they were read
            removed += await remove_from(new, [as_moved(record) for record in records])
        return min(removed, len(records))

    async def _connect_all(self) -> Sequence[DeadLetters]:
        return [await _connect(store) for store in reversed(self.stores)]


async def _connect(store: BackgroundConnection[DeadLetters]) -> DeadLetters:
    await store.wait_for_first_attempt()
    return store.require()
