"""External topics: topics that another system owns, and that reliamq uses without reconfiguring them (C13).

An external topic is a native object of the broker, such as a Kafka topic, a RabbitMQ exchange or a Redis stream.
reliamq writes nothing to it except what the user publishes. Long retries and replayed dead letters are delivered
through a separate return topic, which reliamq owns.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import replace
from types import MappingProxyType
from typing import Protocol, runtime_checkable

from reliamq.spi._external import Foreign
from reliamq.spi.contracts import Backend
from reliamq.spi.messages import Message

__all__ = ["NO_FOREIGN", "Foreign", "JoinsForeign", "redirected", "return_topic"]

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
