"""Sends the parts of a batch concurrently, for publishers that stand in front of several others."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Iterator, Mapping, Sequence
from typing import TypeVar

from reliamq.spi import Message, Outcome

__all__ = ["send_in_parts"]

Destination = TypeVar("Destination", bound=Hashable)


async def send_in_parts(
    batch: Sequence[Message],
    destinations: Mapping[str, Destination],
    send: Callable[[Destination, Sequence[Message]], Awaitable[Sequence[Outcome]]],
) -> Sequence[Outcome]:
    """Return the outcomes in the order of the batch. An error is raised only after all parts have ended.

    Args:
        batch: The messages.
        destinations: The destination of each of their topics.
        send: Sends the messages for one destination, and returns their outcomes.
    """
    parts: dict[Destination, list[Message]] = {}
    for message in batch:
        parts.setdefault(destinations[message.topic], []).append(message)

    results = await asyncio.gather(*map(send, parts, parts.values()), return_exceptions=True)
    outcomes: dict[Destination, Iterator[Outcome]] = {}
    for destination, result in zip(parts, results, strict=True):
        if isinstance(result, BaseException):
            raise result
        outcomes[destination] = iter(result)

    return [next(outcomes[destinations[message.topic]]) for message in batch]
