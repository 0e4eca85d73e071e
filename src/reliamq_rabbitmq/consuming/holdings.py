"""Defines the message that asks the members of a group which deliveries they hold, and the answer of a member.

AMQP reports only how many messages wait in a queue.  Only the members know the number and age of delivered messages.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from reliamq.parts.window import Entry
from reliamq_rabbitmq.consuming.window import Held

__all__ = ["ANSWER_TO", "Answer", "Holding", "question"]

ANSWER_TO = "answer-to"


def question(queue: str) -> bytes:
    """Return the message that asks all members of a group to send their `Answer` to a queue."""
    # Members of version 0.1 read this message as the farewell of an unknown member, and ignore it
    return json.dumps({"since": 0, "id": queue, "left": True, ANSWER_TO: queue}).encode()


class Holding(NamedTuple):
    """Describes the unfinished messages that a member holds in one share.

    retrying: how many of these messages wait for a retry.
    oldest: the Unix time at which the oldest message was created; None if no message has a usable time.
    """

    share: int
    messages: int
    retrying: int
    oldest: float | None

    @classmethod
    def of(cls, share: int, entries: Iterable[Entry[Held]]) -> Holding:
        """Count the messages in the window of a share."""
        held, now = list(entries), time.monotonic()
        # Another program may have written a time without a time zone, from which no age can be computed
        times = [one.content.message.time for one in held if one.content.message.time.tzinfo]
        return cls(share, len(held), sum(one.due > now for one in held), min(times).timestamp() if times else None)


class Answer(NamedTuple):
    """Holds the answer of one member.

    exchange: the exchange through which the member was asked.  members: how many members it knows, including itself.
    postpones: whether the member has moved a message to the queues of late retries.
    """

    exchange: str
    name: str
    members: int
    holdings: Sequence[Holding]
    postpones: bool

    def encode(self) -> bytes:
        return json.dumps(self).encode()

    @classmethod
    def decode(cls, body: bytes) -> Answer:
        """Read an answer, ignoring fields that later versions append.  Raises ValueError or TypeError if malformed."""
        exchange, name, members, holdings, postpones, *_ = json.loads(body)
        return cls(exchange, name, members, [Holding(*one[: len(Holding._fields)]) for one in holdings], postpones)
