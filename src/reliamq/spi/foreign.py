"""External topics: topics that another system owns, and that reliamq uses without reconfiguring them (C13).

An external topic is a native object of the broker, such as a Kafka topic, a RabbitMQ exchange or a Redis stream.
reliamq writes nothing to it except what the user publishes. Long retries and replayed dead letters are delivered
through a separate return topic, which reliamq owns.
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
    """Describes to a backend how to read and write an external topic.

    Attributes:
        read: Takes a message as it is stored on the broker, and returns it with its id, type and key. It never raises:
            a malformed message keeps an empty type (C11). Pass a message that is not a CloudEvent with an empty type,
            all its headers as text, and an id that is the same in every delivery. That id is its position, if the
            broker has positions. No other message of the topic may ever have the same position.
        plain: Whether messages have no CloudEvents attributes, so that none are read or written.
        by_place: Whether the position of a plain message remains its id. A broker without positions rejects such a
            topic.
        body_field: If messages consist of fields, the field that holds the body. If None, the fields form a JSON
            object.
        routes: The routing keys or subjects to receive, in the broker's pattern syntax. If empty, all are received.
        queue: The name of an externally declared queue from which the topic's only group consumes.
    """

    read: Callable[[Message], Message]
    plain: bool = False
    by_place: bool = False
    body_field: str | None = None
    routes: tuple[str, ...] = ()
    queue: str | None = None


NO_FOREIGN: Mapping[str, Foreign] = MappingProxyType({})


def return_topic(topic: str) -> str:
    """Return the name of the topic through which the messages of an external topic are redelivered.

    reliamq declares it with the same groups, and workers consume it alongside the external topic.
    """
    return f"reliamq.again.{topic}"


def redirected(batch: Sequence[Message], foreign: Container[str]) -> Sequence[Message]:
    """Return the batch with each replay for an external topic redirected to its return topic. Publishers call this.

    Only a dead letter that was stored before its topic was declared as external still names that topic.
    """
    return [
        replace(message, topic=return_topic(message.topic))
        if message.only_group is not None and message.topic in foreign
        else message
        for message in batch
    ]


@runtime_checkable
class JoinsForeign(Protocol):
    """A backend that supports external topics. Its storage and status reader identify them by `TopicSpec.foreign`.

    `declare` changes no setting of an external topic, and deletes nothing from it. `audit` returns a finding with the
    promise C13 for every guarantee that does not hold there, such as a retention that deletes unread messages.
    """

    def with_foreign(self, topics: Mapping[str, Foreign]) -> Backend:
        """Return a copy of this backend whose publishers and subscriptions treat these topics as external."""
        ...
