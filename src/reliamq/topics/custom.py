"""Attaches a user's `Serializer` to the models of a topic."""

from __future__ import annotations

from typing import Any

from reliamq.topics.codecs import Serializer

__all__ = ["CustomSerializer"]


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
