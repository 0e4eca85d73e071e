"""Reads and removes dead letters page by page, also in a store that is no `reliamq.spi.PagedDeadLetters`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Hashable, Iterator, Sequence
from typing import TypeVar

from reliamq.spi.contracts import DeadLetterRecord, DeadLetters
from reliamq.spi.paging import PagedDeadLetters

__all__ = ["PAGE", "pages_by_limit", "pages_of", "remove_from", "remove_pages", "scan_of", "unheard"]

T = TypeVar("T")
PAGE = 500
PARTS = 20
"""A store without pages may read all its dead letters for each removal, so it is asked at most so many times."""


def unheard(count: int) -> None:
    """Take the place of `progress` if nobody wants to know it."""


def pages_of(items: Sequence[T], size: int = PAGE) -> Iterator[Sequence[T]]:
    """Yield the items in their order, `size` at a time."""
    return (items[start : start + size] for start in range(0, len(items), size))


async def pages_by_limit(
    first: Callable[[int], Awaitable[Sequence[T]]], name_of: Callable[[T], Hashable]
) -> AsyncGenerator[Sequence[T], None]:
    """Yield all items of a source that can only return its `first` so many, by asking for more and more."""
    seen, limit = set[Hashable](), PAGE
    while True:
        found = await first(limit)
        for page in pages_of(found):
            if new := [one for one in page if name_of(one) not in seen]:
                seen.update(map(name_of, new))
                yield new
            await asyncio.sleep(0)
        if len(found) < limit:
            return
        limit *= 10


async def remove_pages(
    records: Sequence[T], remove: Callable[[Sequence[T]], Awaitable[int]], progress: Callable[[int], None], size: int
) -> int:
    """Call `remove` with `size` records at a time, and return the sum of its answers."""
    removed = 0
    for page in pages_of(records, size):
        removed += await remove(page)
        progress(len(page))
    return removed


def scan_of(
    store: DeadLetters, topic: str | None, group: str | None
) -> AsyncGenerator[Sequence[DeadLetterRecord], None]:
    """Scan any store; see `reliamq.spi.PagedDeadLetters.scan`."""
    if isinstance(store, PagedDeadLetters):
        return store.scan(topic=topic, group=group)
    return pages_by_limit(
        lambda limit: store.find(topic=topic, group=group, limit=limit),
        lambda one: (one.message.topic, one.group, one.message.id, one.died_at),
    )


async def remove_from(
    store: DeadLetters, records: Sequence[DeadLetterRecord], progress: Callable[[int], None] = unheard
) -> int:
    """Remove dead letters from any store; see `reliamq.spi.PagedDeadLetters.remove`."""
    if isinstance(store, PagedDeadLetters):
        return await store.remove(records, progress=progress)
    return await remove_pages(records, store.remove, progress, max(PAGE, -(-len(records) // PARTS)))
