"""The contracts of serializers, and the adapter from a user's `Serializer` to the one that a codec calls."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol, runtime_checkable

__all__ = ["CustomSerializer", "ModelSerializer", "Serializer", "SerializerFactory"]


@runtime_checkable
class Serializer(Protocol):
    """A custom format for the bodies of a topic. The topic's models may then be any classes.

    Both methods must be thread-safe, and must not do I/O: they run in transactions and in the event loop.
    """

    @property
    def content_type(self) -> str:
        """The media type of the bodies, such as `application/msgpack`."""

    def serialize(self, model: Any, /) -> bytes:
        """Return the body for an instance of one of the topic's models.

        Raises:
            ValueError: It would not arrive unchanged. The publisher gets `InvalidMessage`.
        """

    def deserialize(self, body: bytes, model_class: type[Any], /) -> Any:
        """Return the instance of `model_class` that a body contains.

        Raises:
            ValueError: The body is invalid. The message is dead-lettered without a retry. Any other exception fails
                the attempt, and the handler's retry policy applies.
        """


class ModelSerializer(Protocol):
    """Converts instances of one model class to bytes and back. The default is `JsonSerializer`."""

    @property
    def content_type(self) -> str:
        """The media type of the serialized body, such as `application/json`."""

    def serialize(self, model: Any, /) -> bytes:
        """Return the message body for a model.

        Raises:
            ValueError: The model cannot be serialized. The publisher gets `InvalidMessage`.
        """

    def deserialize(self, body: bytes, /) -> Any:
        """Return the model in a message body.

        Raises:
            ValueError: The body is invalid. The message is dead-lettered without a retry (C11).
        """


type SerializerFactory = Callable[[type[Any]], ModelSerializer]
"""Creates the serializer for one model class. It is called once for each model of the topic."""


class CustomSerializer:
    """The `ModelSerializer` that calls a user's serializer for one model class."""

    def __init__(self, serializer: Serializer, model: type) -> None:
        self.content_type = serializer.content_type
        self._serializer = serializer
        self._model = model

    def serialize(self, model: Any) -> bytes:
        body: object = self._serializer.serialize(model)
        if not isinstance(body, bytes):
            raise ValueError(f"{type(self._serializer).__name__}.serialize returned {type(body).__name__}, not bytes")
        return body

    def deserialize(self, body: bytes) -> Any:
        return self._serializer.deserialize(body, self._model)
