"""Topics that another program made, which reliamq reads and writes without changing them (C13).

Such a topic has the broker's own shape: a Kafka topic, a RabbitMQ exchange, a Redis stream.  Nothing but what the user
publishes is ever written to it.  A message that must come again, after a long retry or as a replayed dead letter,
arrives through a second topic, which is reliamq's own.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from reliamq.spi.messages import Message

if TYPE_CHECKING:
    from reliamq.spi.contracts import Backend

__all__ = ["NO_FOREIGN", "Foreign", "JoinsForeign", "redirected", "return_topic"]


@dataclass(frozen=True, slots=True)
class Foreign:
    """Tells a backend how to read and write a topic of another program.

    read: takes a message as the broker has it, and returns it with its id, its type and its key.  It raises nothing; a
        message that it cannot read keeps an empty type (C11).  What is no CloudEvent is given with an empty type, with
        all its headers as text, and with an id that is the same at each delivery: its place, if the broker has places.
        No other message of the topic may ever have the same place.
    plain: True if messages have no CloudEvents attributes: none are looked for, and none are written.
    by_place: True if the place of a plain message stays its id.  A broker without places refuses such a topic.
    body_field: where a message consists of fields, the one with the body; None: the fields are a JSON object's.
    routes: the routing keys or subjects to receive, as patterns of the broker; empty: all.
    queue: the name of a queue that another program declared, and from which the topic's only group receives.
    """

    read: Callable[[Message], Message]
    plain: bool = False
    by_place: bool = False
    body_field: str | None = None
    routes: tuple[str, ...] = ()
    queue: str | None = None


NO_FOREIGN: Mapping[str, Foreign] = MappingProxyType({})


def return_topic(topic: str) -> str:
    """Return the name of reliamq's own topic through which the messages of a foreign topic come again.

    reliamq declares it with the same groups, and workers consume it beside the foreign topic.
    """
    return f"reliamq.again.{topic}"


def redirected(batch: Sequence[Message], foreign: Container[str]) -> Sequence[Message]:
    """Return a batch in which each replay for a foreign topic has the return topic instead.  Publishers call this.

    Only a dead letter from the time before its topic was declared as foreign still names that topic.
    """
    return [
        replace(one, topic=return_topic(one.topic)) if one.only_group is not None and one.topic in foreign else one
        for one in batch
    ]


@runtime_checkable
class JoinsForeign(Protocol):
    """A backend that can use topics of other programs.  Its storage and its status know them by `TopicSpec.foreign`.

    `declare` changes no setting of such a topic and removes nothing from it.  `audit` has a finding with the
    promise C13 for everything that cannot be promised there, such as a retention that removes unread messages.
    """

    def with_foreign(self, topics: Mapping[str, Foreign]) -> Backend:
        """Return a backend like this one, whose publishers and subscriptions treat these topics as foreign."""
        ...
