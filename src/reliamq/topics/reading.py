"""Identifies, upcasts and deserializes the messages of a topic."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from pydantic import BaseModel

from reliamq.spi import ConfigurationError, Foreign, Message, Undecodable
from reliamq.spi.arguments import need, shown
from reliamq.spi.messages import JSON, is_structured, with_source
from reliamq.topics.bodies import as_utf8, parse_structured_event
from reliamq.topics.codecs import Serializer
from reliamq.topics.external import CloudEvents, Plain, encode_key
from reliamq.topics.json import JsonSerializer, check_type, type_name
from reliamq.topics.versions import Upcasts

__all__ = ["MessageType", "Reader"]

logger = logging.getLogger("reliamq")
LOG_INTERVAL_SECONDS = 60.0
KEY_FUNCTION_FAILED = "topic '%s': its key function failed, so messages such as %s may be handled out of order: %r"


@dataclass(slots=True)
class MessageType:
    """One model of a topic.

    Attributes:
        name: The `type` attribute of its messages.
        model: The model class.
        json: Converts the model to and from JSON, for command-line input and schemas.
        serializer: Converts the model to and from message bodies. It is `json` unless the topic has its own serializer.
    """

    name: str
    model: type[BaseModel]
    json: JsonSerializer
    serializer: Serializer


class Reader:
    """Decodes the messages of one topic in three steps: `identify`, `update` (upcasts) and `read`.

    Args:
        topic: The topic's name.
        models: The topic's model classes.
        external: The message format if the topic is external.
        key: The topic's key function.

    Attributes:
        by_model: The message type of each model class.
        by_type: The message types by name. If several models share a name, this has the first.
        upcasts: The upcasts by message type.

    Raises:
        ConfigurationError: A model or `external` is invalid.
    """

    def __init__(
        self,
        topic: str,
        models: Sequence[Any],
        external: CloudEvents | Plain | None,
        key: Callable[[Any], object] | None,
    ) -> None:
        self._topic = topic
        self._external = external
        self._key = key
        self._next_log_at = 0.0
        self.upcasts = Upcasts()
        self.by_model: dict[type[BaseModel], MessageType] = {}
        self.by_type: dict[str, MessageType] = {}

        for model in models:
            self._register(model)
        if not models:
            raise ConfigurationError(f"topic '{topic}' needs at least one pydantic model")

        what = f"topic '{topic}': external"
        need(isinstance(external, CloudEvents | Plain | None), what, "CloudEvents() or Plain(…)", external)
        if isinstance(external, Plain) and external.type is None and len(self.by_type) > 1:
            raise ConfigurationError(f"{what} must say which of {list(self.by_type)} a message is: Plain(type=…)")

    def _register(self, model: Any) -> None:
        if not (isinstance(model, type) and issubclass(model, BaseModel)):
            raise ConfigurationError(f"topic '{self._topic}': {shown(model)} is not a pydantic model class")

        name = type_name(model)
        check_type(f"{model.__name__}: __message_type__", name)
        serializer = JsonSerializer(model)

        # Models may share a type only if each declares it. A class name or an inherited type collides by accident.
        others = [other for other, declared in self.by_model.items() if declared.name == name]
        if others and (model in others or not all("__message_type__" in vars(cls) for cls in (*others, model))):
            raise ConfigurationError(
                f"topic '{self._topic}' has two models named '{name}'; give each its own @message(type=…), "
                "which may be the same if both should read the same messages"
            )

        self.by_model[model] = MessageType(name, model, json=serializer, serializer=serializer)
        self.by_type.setdefault(name, self.by_model[model])

    def identify(self, message: Message) -> Message:
        """Return the message with its type and id, which a plain message or a structured CloudEvent lacks on arrival.

        Raises:
            Undecodable: The type or the id cannot be determined (C11).
        """
        if message.type and (
            message.content_type == JSON or isinstance(self._external, Plain) or not is_structured(message.content_type)
        ):
            return message

        try:
            if isinstance(self._external, Plain):
                return self._external.identify(message, next(iter(self.by_type)))
            return parse_structured_event(message)
        except ValueError as error:
            raise Undecodable("", message.id, str(error)) from error

    def update(self, message: Message) -> Message:
        """Apply the upcasts to an identified message.

        Raises:
            Undecodable: The body is not a JSON object, or an upcast failed.
        """
        try:
            return self.upcasts.apply(self._with_data(message) if message.type in self.upcasts else message)
        except ValueError as error:
            raise Undecodable("", message.id, str(error)) from error

    def read(self, message: Message, model: type[BaseModel] | None = None) -> Any:
        """Deserialize a message whose upcasts have been applied.

        Args:
            message: The result of `update`.
            model: The class to read. Defaults to the first model of the message's type.

        Raises:
            Undecodable: The type is unknown, or the body is invalid.
        """
        declared = self.by_type.get(message.type) if model is None else self.by_model[model]
        if declared is None:
            raise Undecodable("", message.id, f"type '{message.type}' is not one of {list(self.by_type)}")

        serializer = declared.serializer
        try:
            if message.body or serializer is not declared.json:
                return serializer.deserialize(message.body)
            return serializer.deserialize(self._with_data(message).body)
        except ValueError as error:
            if serializer is declared.json and (body := as_utf8(message.body)) != message.body:
                return self.read(replace(message, body=body), model)
            raise Undecodable("", message.id, f"body is not a valid {declared.name}: {error}") from error

    def _with_data(self, message: Message) -> Message:
        """Give a CloudEvent without data an empty object as its body. An empty plain message may be a tombstone."""
        return message if message.body or isinstance(self._external, Plain) else replace(message, body=b"{}")

    def for_backend(self) -> Foreign | None:
        """Return the description that a backend needs for an external topic, or None if the topic is not external."""
        external = self._external
        if external is None:
            return None

        description = Foreign(self._read_for_backend, routes=tuple(external.routes), queue=external.queue)
        if isinstance(external, Plain):
            return replace(description, plain=True, by_place=external.id is None, body_field=external.body_field)
        return description

    def _read_for_backend(self, message: Message) -> Message:
        """Fill in the type, id and key as far as they can be determined. See `reliamq.spi.Foreign`."""
        try:
            message = self._with_source(self.identify(message))
            has_key = isinstance(self._external, Plain) and self._external.key is not None
            model = None if self._key is None or has_key else self.read(self.update(message))
        except Exception:  # including errors of validators; the worker hits the same error and dead-letters the message
            return message
        return message if model is None else self._with_key(message, model)

    def _with_source(self, message: Message) -> Message:
        """Prefix the id with the source if the event resembles one of reliamq's, but its time is not in UTC."""
        if isinstance(self._external, Plain) or not message.time.utcoffset():
            return message

        is_prefixed = message.id.startswith(f"{message.source} ")
        return message if is_prefixed else replace(message, id=with_source(message.source, message.id))

    def _with_key(self, message: Message, model: BaseModel) -> Message:
        try:
            return replace(message, key=encode_key(self._key and self._key(model)))
        except Exception as error:  # raised by the user's function
            if time.monotonic() >= self._next_log_at:
                self._next_log_at = time.monotonic() + LOG_INTERVAL_SECONDS
                logger.error(KEY_FUNCTION_FAILED, self._topic, message.id, error)
            return message
