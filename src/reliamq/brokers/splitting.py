"""Sends the parts of a batch concurrently, for publishers that stand in front of several others."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence

from reliamq.runtime.tasks import gather_all
from reliamq.spi import Message, Outcome

__all__ = ["send_in_parts"]


async def send_in_parts[Destination: Hashable](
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

    results = await gather_all(map(send, parts, parts.values(), strict=True))
    outcomes = dict(zip(parts, map(iter, results), strict=True))
    return [next(outcomes[destinations[message.topic]]) for message in batch]
