"""Preserves key order when a message in the middle of a batch is not confirmed.

The outbox retries such a message, and later messages with its key must not be stored before it (O3). A chain is the
sequence of messages with one key in one call of `Publisher.send`. A backend that stores messages sequentially uses
`Chains` to decide which it may still store. Other backends use `send_in_waves`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable, Container, Sequence
from dataclasses import dataclass

from reliamq.runtime.waves import report_waves
from reliamq.spi.errors import BrokerUnavailable
from reliamq.spi.messages import Message
from reliamq.spi.outcomes import NOBODY_RECEIVES, Confirmation, Outcome, Rejection, RejectionReason

__all__ = ["Chain", "Chains", "Place", "fail", "held_back", "is_behind", "send_in_waves"]
__all__ += ["behind_rejected", "too_large", "unroutable"]

Send = Callable[[Sequence[Message]], Awaitable[Sequence[Outcome]]]


@dataclass(slots=True)
class Chain:
    """The messages with one key in one call of `Publisher.send`.

    Attributes:
        number: The number of the chain within the call, starting at 1.
        length: The number of its messages.
        failed: The `Place.number` of the first message that was not confirmed, or infinity if there is none.
    """

    number: int
    length: int = 0
    failed: float = math.inf


@dataclass(slots=True)  # not frozen, which would be three times as slow
class Place:
    """The position of a message in its chain.

    Attributes:
        chain: The chain.
        number: The zero-based index of the message in the chain.
    """

    chain: Chain
    number: int


class Chains:
    """Groups the messages of one call of `Publisher.send` into a chain for each key."""

    def __init__(self) -> None:
        self._chains: dict[tuple[str, bytes], Chain] = {}

    def join(self, message: Message) -> Place | None:
        """Append the next message of a batch to its key's chain. Return its position, or None if it has no key."""
        if message.key is None:
            return None

        name = message.topic, message.key
        chain = self._chains.get(name)
        if chain is None:
            chain = Chain(len(self._chains) + 1)
            self._chains[name] = chain

        chain.length += 1
        return Place(chain, chain.length - 1)


def is_behind(place: Place | None) -> bool:
    """Return whether the message at `place` (from `Chains.join`) follows an unconfirmed message with its key."""
    return place is not None and place.number > place.chain.failed


def fail(place: Place | None) -> None:
    """Record that the message at `place` (from `Chains.join`) was not confirmed."""
    if place is not None:
        place.chain.failed = min(place.chain.failed, place.number)


def held_back(message_id: str, why: str = "one before it with its key is not confirmed") -> Rejection:
    """Return the outcome of a message that was not sent, with the human-readable reason `why`."""
    return Rejection(message_id, RejectionReason.BEHIND, f"not sent: {why}")


def behind_rejected(batch: Sequence[Message], rejected: Container[int]) -> dict[int, Rejection]:
    """Return a rejection for each message that follows a rejected message with the same key, by index.

    Args:
        batch: The messages.
        rejected: The indexes of the messages that were rejected before anything was sent.
    """
    chains = Chains()
    behind = dict[int, Rejection]()
    for index, message in enumerate(batch):
        place = chains.join(message)
        if is_behind(place):
            behind[index] = held_back(message.id)
        elif index in rejected:
            fail(place)
    return behind


def unroutable(message: Message) -> Rejection:
    """Return the rejection of a message whose topic does not exist, or has no group that would receive it."""
    group = f"its group '{message.only_group}'" if message.only_group is not None else "a group for it"
    detail = f"topic '{message.topic}' or {group} does not exist, {NOBODY_RECEIVES}"
    return Rejection(message.id, RejectionReason.UNROUTABLE, detail)


def too_large(message: Message, limit: int) -> Rejection:
    """Return the rejection of a message that exceeds its topic's limit of `limit` bytes."""
    detail = f"{message.size} bytes (body, key and headers) are over the limit of {limit} of topic '{message.topic}'"
    return Rejection(message.id, RejectionReason.TOO_LARGE, detail)


async def send_in_waves(send: Send, batch: Sequence[Message], deadline: float) -> Sequence[Outcome]:
    """Send a batch in rounds ("waves") that contain at most one message of each key.

    The first wave has the first message of each key, and all messages without a key. Each wave waits for the outcomes
    of the previous one. After an unconfirmed message, no later message with its key is sent. If the call is cancelled,
    every message without an outcome is in doubt.

    A relay notices the call, and limits the messages of each key in its batches for these topics.

    Args:
        send: Stores the given messages, and returns their outcomes in order.
        batch: The messages.
        deadline: No further wave is sent after this time, in monotonic seconds. The first wave is always sent.

    Raises:
        BrokerUnavailable: Sending could not be attempted for any message.
    """
    report_waves(batch)

    chains = Chains()
    places = [chains.join(message) for message in batch]
    outcomes: dict[int, Outcome] = {}

    for wave in _split_into_waves(places):
        expired = time.monotonic() >= deadline and bool(outcomes)
        for index in wave:
            if expired:
                outcomes[index] = held_back(batch[index].id, "its deadline passed")
            elif is_behind(places[index]):
                outcomes[index] = held_back(batch[index].id)

        if ready := [index for index in wave if index not in outcomes]:
            results = await _send_wave(send, [batch[index] for index in ready], is_first=not outcomes)
            outcomes.update(zip(ready, results, strict=True))

        for index in wave:
            if not isinstance(outcomes[index], Confirmation):
                fail(places[index])

    return [outcomes[index] for index in range(len(batch))]


async def _send_wave(send: Send, messages: Sequence[Message], *, is_first: bool) -> Sequence[Outcome]:
    """Return the outcomes of one wave. Only the first wave raises BrokerUnavailable."""
    try:
        return await send(messages)
    except BrokerUnavailable as error:
        if is_first:
            raise
        # Raising would lose the outcomes of the earlier waves
        return [Rejection(message.id, RejectionReason.UNAVAILABLE, str(error), error) for message in messages]


def _split_into_waves(places: Sequence[Place | None]) -> Sequence[list[int]]:
    """Return the indexes of the messages in each wave."""
    waves: list[list[int]] = []
    for index, place in enumerate(places):
        number = 0 if place is None else place.number
        if number == len(waves):
            waves.append([])
        waves[number].append(index)
    return waves
