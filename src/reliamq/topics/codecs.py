"""Extension point for the wire format of a topic: serializers and transforms.

Publishing serializes the model, applies each transform's `wrap` in the order in which the transforms were added, and
then checks the size. Consuming applies each `unwrap` in reverse order and then deserializes the body. The outbox, the
broker and the dead-letter queue only ever hold the wrapped form.

The extension point is private. Attach implementations with `Topic._set_serializer` and `Topic._add_transform` when the
topic is declared, in every process that publishes or consumes it. These combinations raise `ConfigurationError`:

- A serializer or a transform on an external topic, because another application defines its format.
- A serializer or a transform together with upcasts, which need the stored JSON to select the handler and retry policy.
- A transform together with `batch=`, because batches are collected synchronously and `unwrap` may wait.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Protocol, TypeAlias

from pydantic import BaseModel

from reliamq.spi import Message

__all__ = ["Serializer", "SerializerFactory", "Transform", "with_payload"]


class Serializer(Protocol):
    """Converts instances of one model class to bytes and back. The default is `JsonSerializer`."""

    @property
    def content_type(self) -> str:
        """The media type of the serialized body, such as `application/json`."""

    def serialize(self, model: BaseModel, /) -> bytes:
        """Return the message body for a model.

        Raises:
            ValueError: The model cannot be serialized. The publisher gets `InvalidMessage`.
        """

    def deserialize(self, body: bytes, /) -> BaseModel:
        """Return the model in a message body.

        Raises:
            ValueError: The body is invalid. The message is dead-lettered without a retry (C11).
        """


SerializerFactory: TypeAlias = Callable[[type[BaseModel]], Serializer]
"""Creates the serializer for one model class. It is called once for each model of the topic."""


class Transform(Protocol):
    """Changes the stored form of a message, for example to compress or encrypt its body.

    Only the body, the content type and the headers of a returned message are used, so a transform cannot affect
    routing, ordering or deduplication. It must preserve headers that it did not add. With tenants, the id and the key
    get the tenant's prefix after `wrap`.
    """

    def wrap(self, message: Message, /) -> Message:
        """Return the message to store.

        This method is synchronous because `outbox.add` is. It may run inside the caller's transaction.

        Raises:
            ValueError: The message cannot be wrapped. The publisher gets `InvalidMessage`.
        """

    async def unwrap(self, message: Message, /) -> Message:
        """Reverse `wrap`. The handler and the middleware see the result.

        It is called once per attempt, and only if the group has a handler for the message's type. Any exception other
        than the following fails the attempt, and the handler's retry policy applies.

        Raises:
            Undecodable: The message is invalid. It is dead-lettered without a retry (C11).
            EffectBusy: A dependency is unavailable. The message is retried, and the attempt does not count.
        """


def with_payload(message: Message, transformed: Message) -> Message:
    """Return `message` with the fields that a transform may change taken from `transformed`."""
    return replace(message, body=transformed.body, content_type=transformed.content_type, headers=transformed.headers)
