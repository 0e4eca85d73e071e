"""Sends messages again without reordering a key, for repairs, replays, backfills and renames.

The publisher alone does not guarantee that: it sends the later messages of a key even if an earlier one is rejected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Iterable, Iterator, Sequence

from reliamq.runtime.tasks import run_concurrently
from reliamq.spi import Message

__all__ = ["ordering_key", "send_in_order"]


MAX_IN_FLIGHT = 500


def ordering_key(message: Message) -> Hashable | None:
    """Return what a message shares with those that it must not overtake, or None if its order does not matter."""
    return None if message.key is None else (message.topic, message.key)


async def send_in_order[T](
    send: Callable[[T], Awaitable[object]],
    items: Iterable[T],
    *,
    key: Callable[[T], Hashable | None],
    may_send: asyncio.Event | None = None,
) -> None:
    """Send different keys concurrently, and each item only after the earlier ones of its key were confirmed.

    After an error, no further send begins. The first error is raised when the sends in flight have ended, because
    cancelling them would leave their messages in doubt. Only a cancellation of the caller does that.

    Args:
        send: Sends an item, and raises an error unless the broker confirms it.
        items: The items, in order.
        key: Returns the `ordering_key` of an item.
        may_send: Is awaited before each send, so that the caller can pause the sender.
    """
    errors: list[Exception] = []

    async def send_chains(remaining: Iterator[Sequence[T]]) -> None:
        for chain in remaining:
            for item in chain:
                if may_send is not None:
                    await may_send.wait()
                if errors:
                    return

                try:
                    await send(item)
                except Exception as error:
                    errors.append(error)
                    return

    chains = _group_by_key(items, key)
    shared = iter(chains)
    await run_concurrently(send_chains(shared) for _ in chains[:MAX_IN_FLIGHT])

    if errors:
        raise errors[0]


def _group_by_key[T](items: Iterable[T], key: Callable[[T], Hashable | None]) -> Sequence[Sequence[T]]:
    """Return one ordered chain for each key, and one for each item without a key."""
    chains: dict[Hashable, list[T]] = {}
    for item in items:
        its_key = key(item)
        chains.setdefault(object() if its_key is None else its_key, []).append(item)
    return list(chains.values())
