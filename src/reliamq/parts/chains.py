"""Chains keep the order of a key when a message in the middle of a batch is not confirmed.

The outbox sends such a message again, and later messages of its key must not be stored before it (O3).  A chain is the
messages of one key in one call of `Publisher.send`.  A backend that stores messages one after another asks
`Chains` what it may still store.  Other backends use `send_in_waves`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable, Container, Sequence
from dataclasses import dataclass

from reliamq.spi.errors import BrokerUnavailable
from reliamq.spi.messages import Message
from reliamq.spi.outcomes import NOBODY_RECEIVES, Confirmation, Outcome, Rejection, RejectionReason

__all__ = ["Chain", "Chains", "Place", "fail", "held_back", "is_behind", "send_in_waves"]
__all__ += ["behind_rejected", "too_large", "unroutable"]

Send = Callable[[Sequence[Message]], Awaitable[Sequence[Outcome]]]


@dataclass(slots=True)
class Chain:
    """The messages of one key in one call of `Publisher.send`.

    number: the number of the chain in its call, from 1.  length: how many messages it has.
    failed: the `Place.number` of the first message that was not confirmed; infinity: there is none.
    """

    number: int
    length: int = 0
    failed: float = math.inf


@dataclass(slots=True)  # not frozen, which would be three times as slow
class Place:
    """The place of a message in its chain.  number: how many messages of the chain come before it."""

    chain: Chain
    number: int


class Chains:
    """Numbers the messages of each key in one call of `Publisher.send`.  The messages of one key are a chain."""

    def __init__(self) -> None:
        self._chains: dict[tuple[str, bytes], Chain] = {}

    def join(self, message: Message) -> Place | None:
        """Add the next message of a batch to its key's chain.  Return its place there, or None if it has no key."""
        if message.key is None:
            return None
        name = message.topic, message.key
        chain = self._chains.get(name)
        if chain is None:
            chain = self._chains[name] = Chain(len(self._chains) + 1)
        chain.length += 1
        return Place(chain, chain.length - 1)


def is_behind(place: Place | None) -> bool:
    """Return whether a message follows one of its key that was not confirmed.

    place: what `Chains.join` returned for it.
    """
    return place is not None and place.number > place.chain.failed


def fail(place: Place | None) -> None:
    """Remember that a message is not confirmed.  place: what `Chains.join` returned for it."""
    if place is not None:
        place.chain.failed = min(place.chain.failed, place.number)


def held_back(message_id: str, why: str = "one before it with its key is not confirmed") -> Rejection:
    """Return the outcome of a message that was not sent.  why: the reason, in words for people."""
    return Rejection(message_id, RejectionReason.BEHIND, f"not sent: {why}")


def behind_rejected(batch: Sequence[Message], rejected: Container[int]) -> dict[int, Rejection]:
    """Return, by index, a rejection for each message that comes after a rejected one of its key.

    rejected: the indexes of the messages that were rejected before anything was sent.
    """
    chains, behind = Chains(), dict[int, Rejection]()
    for index, message in enumerate(batch):
        place = chains.join(message)
        if is_behind(place):
            behind[index] = held_back(message.id)
        elif index in rejected:
            fail(place)
    return behind


def unroutable(message: Message) -> Rejection:
    """Return the rejection of a message that nobody receives: its topic does not exist, or has no group for it."""
    whom = f"group '{message.only_group}' of it" if message.only_group is not None else "a group of it"
    detail = f"topic '{message.topic}' or {whom} is not there, {NOBODY_RECEIVES}"
    return Rejection(message.id, RejectionReason.UNROUTABLE, detail)


def too_large(message: Message, limit: int) -> Rejection:
    """Return the rejection of a message that is larger than `limit`, the bytes that its topic allows."""
    detail = f"{message.size} bytes (body, key and headers) are over the limit of {limit} of topic '{message.topic}'"
    return Rejection(message.id, RejectionReason.TOO_LARGE, detail)


async def send_in_waves(send: Send, batch: Sequence[Message], deadline: float) -> Sequence[Outcome]:
    """Send a batch in waves: the first of each key and all without a key, then the second of each key, and so on.

    Each wave waits for the outcomes of the one before.  After an unconfirmed message, no later one of its key is sent.
    send: stores the messages it is called with, and returns an outcome for each, in their order.
    deadline: in monotonic seconds.  When it has passed, no further wave is sent, but the first one always is.
    Raises BrokerUnavailable if no message could be tried.  Cancelled: every message without an outcome is in doubt.
    """
    chains, outcomes = Chains(), dict[int, Outcome]()
    places = [chains.join(message) for message in batch]
    for wave in _waves(places):
        late = time.monotonic() >= deadline and bool(outcomes)
        for index in wave:
            if late or is_behind(places[index]):
                outcomes[index] = held_back(batch[index].id, *(["its deadline passed"] if late else []))
        if ready := [index for index in wave if index not in outcomes]:
            answers = await _answers(send, [batch[index] for index in ready], is_first=not outcomes)
            outcomes.update(zip(ready, answers, strict=True))
        for index in wave:
            if not isinstance(outcomes[index], Confirmation):
                fail(places[index])
    return [outcomes[index] for index in range(len(batch))]


async def _answers(send: Send, messages: Sequence[Message], *, is_first: bool) -> Sequence[Outcome]:
    """Send the messages of one wave, and return their outcomes.  Raises BrokerUnavailable in the first wave only."""
    try:
        return await send(messages)
    except BrokerUnavailable as error:
        if is_first:
            raise
        # An error would lose the outcomes of the waves before
        return [Rejection(one.id, RejectionReason.UNAVAILABLE, str(error), error) for one in messages]


def _waves(places: Sequence[Place | None]) -> Sequence[list[int]]:
    """Divide a batch into parts that are sent one after another, each with at most one message of every key.

    places: what `Chains.join` returned for each message.  Returns the indexes of the messages in each part.
    """
    waves: list[list[int]] = []
    for index, place in enumerate(places):
        number = 0 if place is None else place.number
        if number == len(waves):
            waves.append([])
        waves[number].append(index)
    return waves
