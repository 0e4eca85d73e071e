"""Finds out what a message of a topic is, whoever wrote it and however old it is, and reads its model."""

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
from reliamq.topics.bodies import as_utf8, structured_event
from reliamq.topics.codecs import Serializer
from reliamq.topics.external import CloudEvents, Plain, key_of
from reliamq.topics.json import JsonSerializer, check_type, type_name
from reliamq.topics.versions import Upcasts

__all__ = ["MessageType", "Reader"]

logger = logging.getLogger("reliamq")
LOG_SECONDS = 60.0
NO_KEY = "topic '%s': its key function fails, so messages such as %s may be handled out of order: %r"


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
    """Reads the messages of one topic, in three steps: `identify`, `update` and `read`.

    by_model, by_type: what writes and reads each model.  Of several models of one type, `by_type` has the first.
    key: the topic's function that returns the key of a model, if it has one.
    Raises ConfigurationError if a model or `foreign` is wrong.
    """

    def __init__(
        self,
        topic: str,
        models: Sequence[Any],
        foreign: CloudEvents | Plain | None,
        key: Callable[[Any], object] | None,
    ) -> None:
        self._topic, self._foreign, self._key, self.upcasts = topic, foreign, key, Upcasts()
        self._logs_at = 0.0
        self.by_model: dict[type[BaseModel], MessageType] = {}
        self.by_type: dict[str, MessageType] = {}
        for model in models:
            self._register(model)
        if not models:
            raise ConfigurationError(f"topic '{topic}' needs at least one pydantic model")
        what = f"topic '{topic}': external"
        need(isinstance(foreign, CloudEvents | Plain | None), what, "CloudEvents() or Plain(…)", foreign)
        if isinstance(foreign, Plain) and foreign.type is None and len(self.by_type) > 1:
            raise ConfigurationError(f"{what} must say which of {list(self.by_type)} a message is: Plain(type=…)")

    def _register(self, model: Any) -> None:
        if not (isinstance(model, type) and issubclass(model, BaseModel)):
            raise ConfigurationError(f"topic '{self._topic}': {shown(model)} is not a pydantic model class")
        check_type(f"{model.__name__}: __message_type__", type_name(model))
        serializer = JsonSerializer(model)
        kind = MessageType(type_name(model), model, json=serializer, serializer=serializer)
        # A type that a class has by its name, or from its parent, is shared by accident
        same = [one for one in self.by_model if self.by_model[one].name == kind.name]
        if same and (model in same or not all("__message_type__" in vars(one) for one in (*same, model))):
            raise ConfigurationError(
                f"topic '{self._topic}' has two models named '{kind.name}'; give each its own @message(type=…), "
                "which may be the same if both shall read the same messages"
            )
        self.by_model[model] = kind
        self.by_type.setdefault(kind.name, kind)

    def identify(self, message: Message) -> Message:
        """Return a message with its type and its id.  Raises Undecodable if it does not say what it is (C11)."""
        if message.type and (
            message.content_type == JSON or isinstance(self._foreign, Plain) or not is_structured(message.content_type)
        ):
            return message
        try:
            if isinstance(self._foreign, Plain):
                return self._foreign.identify(message, next(iter(self.by_type)))
            return structured_event(message)
        except ValueError as error:
            raise Undecodable("", message.id, str(error)) from error

    def update(self, message: Message) -> Message:
        """Return an identified message with the type and the body that its upcasts give it.  Raises Undecodable."""
        try:
            return self.upcasts.apply(self._with_data(message) if message.type in self.upcasts else message)
        except ValueError as error:
            raise Undecodable("", message.id, str(error)) from error

    def read(self, message: Message, model: type[BaseModel] | None = None) -> Any:
        """Return the model in an updated message.  model: its class; None: the type's first.  Raises Undecodable."""
        kind = self.by_type.get(message.type) if model is None else self.by_model[model]
        if kind is None:
            raise Undecodable("", message.id, f"type '{message.type}' is none of {list(self.by_type)}")
        try:
            if message.body or kind.serializer is not kind.json:
                return kind.serializer.deserialize(message.body)
            return kind.serializer.deserialize(self._with_data(message).body)
        except ValueError as error:
            if kind.serializer is kind.json and (body := as_utf8(message.body)) != message.body:
                return self.read(replace(message, body=body), model)
            raise Undecodable("", message.id, f"body is no valid {kind.name}: {error}") from error

    def _with_data(self, message: Message) -> Message:
        """Give a CloudEvent without data an empty object as its body. An empty plain message may be a tombstone."""
        return message if message.body or isinstance(self._foreign, Plain) else replace(message, body=b"{}")

    def for_backend(self) -> Foreign | None:
        """Return what a backend must know to use the topic, or None if the topic is reliamq's own."""
        if (foreign := self._foreign) is None:
            return None
        shared = Foreign(self._read_for_backend, routes=tuple(foreign.routes), queue=foreign.queue)
        if isinstance(foreign, Plain):
            return replace(shared, plain=True, by_place=foreign.id is None, body_field=foreign.body_field)
        return shared

    def _read_for_backend(self, message: Message) -> Message:
        """Return a message with as much of type, id and key as can be found; see `reliamq.spi.Foreign`."""
        try:
            message = self._with_source(self.identify(message))
            says_key = isinstance(self._foreign, Plain) and self._foreign.key is not None
            model = None if self._key is None or says_key else self.read(self.update(message))
        except Exception:  # also any error of a validator; the worker meets it again, and its dead letter says it
            return message
        return message if model is None else self._with_key(message, model)

    def _with_source(self, message: Message) -> Message:
        """Put the source before the id of an event that has the form of reliamq's own, but a time outside UTC."""
        if isinstance(self._foreign, Plain) or not message.time.utcoffset():
            return message
        has_it = message.id.startswith(f"{message.source} ")
        return message if has_it else replace(message, id=with_source(message.source, message.id))

    def _with_key(self, message: Message, model: BaseModel) -> Message:
        try:
            return replace(message, key=key_of(self._key and self._key(model)))
        except Exception as error:  # the user's function
            if time.monotonic() >= self._logs_at:
                self._logs_at = time.monotonic() + LOG_SECONDS
                logger.error(NO_KEY, self._topic, message.id, error)
            return message
