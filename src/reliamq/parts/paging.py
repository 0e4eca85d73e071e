"""Reads and deletes dead letters in pages, even if the store does not implement `reliamq.spi.PagedDeadLetters`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Hashable, Iterator, Sequence
from math import ceil

from reliamq.parts.identity import version_of
from reliamq.spi.contracts import DeadLetterRecord, DeadLetters
from reliamq.spi.paging import PagedDeadLetters

__all__ = ["PAGE", "pages_by_limit", "pages_of", "remove_from", "remove_pages", "scan_of", "unheard"]

PAGE = 500
MAX_REMOVE_CALLS = 20
"""A store without paging may read all its dead letters on each call of `remove`, so the calls are limited."""


def unheard(count: int) -> None:
    """Do nothing. This is the default `progress` callback."""


def pages_of[T](items: Sequence[T], size: int = PAGE) -> Iterator[Sequence[T]]:
    """Yield the items in order, in pages of `size`."""
    return (items[start : start + size] for start in range(0, len(items), size))


async def pages_by_limit[T](
    first: Callable[[int], Awaitable[Sequence[T]]], name_of: Callable[[T], Hashable]
) -> AsyncGenerator[Sequence[T]]:
    """Yield pages from a source that supports only a limit, by querying it with increasing limits.

    Args:
        first: Returns the first items, up to the given limit.
        name_of: Returns the identity of an item, so that it is yielded only once.
    """
    seen = set[Hashable]()
    limit = PAGE
    while True:
        found = await first(limit)
        for page in pages_of(found):
            if new := [item for item in page if name_of(item) not in seen]:
                seen.update(map(name_of, new))
                yield new
            await asyncio.sleep(0)

        if len(found) < limit:
            return
        limit *= 10


async def remove_pages[T](
    records: Sequence[T], remove: Callable[[Sequence[T]], Awaitable[int]], progress: Callable[[int], None], size: int
) -> int:
    """Call `remove` with pages of `size` records, and return the sum of its results."""
    removed = 0
    for page in pages_of(records, size):
        removed += await remove(page)
        progress(len(page))
    return removed


def scan_of(store: DeadLetters, topic: str | None, group: str | None) -> AsyncGenerator[Sequence[DeadLetterRecord]]:
    """Scan any store; see `reliamq.spi.PagedDeadLetters.scan`."""
    if isinstance(store, PagedDeadLetters):
        return store.scan(topic=topic, group=group)
    return pages_by_limit(lambda limit: store.find(topic=topic, group=group, limit=limit), version_of)


async def remove_from(
    store: DeadLetters, records: Sequence[DeadLetterRecord], progress: Callable[[int], None] = unheard
) -> int:
    """Remove dead letters from any store; see `reliamq.spi.PagedDeadLetters.remove`."""
    if isinstance(store, PagedDeadLetters):
        return await store.remove(records, progress=progress)

    page_size = max(PAGE, ceil(len(records) / MAX_REMOVE_CALLS))
    return await remove_pages(records, store.remove, progress, page_size)
