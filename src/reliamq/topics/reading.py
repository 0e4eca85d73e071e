"""Finds out what a message of a topic is, whoever wrote it and however old it is, and reads its model."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from pydantic import BaseModel

from reliamq.spi import ConfigurationError, Foreign, InvalidMessage, Message, Undecodable
from reliamq.spi.arguments import need, shown
from reliamq.topics.bodies import as_utf8, structured_event
from reliamq.topics.foreign import CloudEvents, Plain
from reliamq.topics.kinds import Kind
from reliamq.topics.versions import Upcasts

__all__ = ["Reader"]


class Reader:
    """Reads the messages of one topic, in three steps: :meth:`identify`, :meth:`update` and :meth:`read`.

    by_model, by_type: what writes and reads each model.  Of several models of one type, ``by_type`` has the first.
    key_of: returns the key of a model, given the id of its message; None: the topic has no function for keys.
    Raises ConfigurationError if a model or ``foreign`` is wrong.
    """

    def __init__(
        self,
        topic: str,
        models: Sequence[Any],
        foreign: CloudEvents | Plain | None,
        key_of: Callable[[Any, str], bytes | None] | None,
    ) -> None:
        self._topic, self._foreign, self._key_of, self.upcasts = topic, foreign, key_of, Upcasts()
        self.by_model, self.by_type = dict[type[BaseModel], Kind](), dict[str, Kind]()
        for model in models:
            self._register(model)
        if not models:
            raise ConfigurationError(f"topic '{topic}' needs at least one pydantic model")
        what = f"topic '{topic}': foreign"
        need(isinstance(foreign, CloudEvents | Plain | None), what, "CloudEvents() or Plain(…)", foreign)
        if isinstance(foreign, Plain) and foreign.type is None and len(self.by_type) > 1:
            raise ConfigurationError(f"{what} must say which of {list(self.by_type)} a message is: Plain(type=…)")

    def _register(self, model: Any) -> None:
        if not (isinstance(model, type) and issubclass(model, BaseModel)):
            raise ConfigurationError(f"topic '{self._topic}': {shown(model)} is not a pydantic model class")
        kind = Kind(model)
        # A type that a class has by its name, or from its parent, is shared by accident
        if kind.name in self.by_type and (model in self.by_model or "__message_type__" not in vars(model)):
            raise ConfigurationError(
                f"topic '{self._topic}' has two models named '{kind.name}'; give the second its own @message(type=…), "
                "which may be the same if both shall read the same messages"
            )
        self.by_model[model] = kind
        self.by_type.setdefault(kind.name, kind)

    def identify(self, message: Message) -> Message:
        """Return a message with its type and its id.  Raises Undecodable if it does not say what it is (C11)."""
        if message.type:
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
            return self.upcasts.apply(message)
        except ValueError as error:
            raise Undecodable("", message.id, str(error)) from error

    def read(self, message: Message, model: type[BaseModel] | None = None) -> Any:
        """Return the model in an updated message.  model: its class; None: the type's first.  Raises Undecodable."""
        kind = self.by_type.get(message.type) if model is None else self.by_model[model]
        if kind is None:
            raise Undecodable("", message.id, f"type '{message.type}' is none of {list(self.by_type)}")
        try:
            return kind.read(message.body)
        except ValueError as error:
            if (body := as_utf8(message.body)) != message.body:
                return self.read(replace(message, body=body), model)
            raise Undecodable("", message.id, f"body is no valid {kind.name}: {error}") from error

    def for_backend(self) -> Foreign | None:
        """Return what a backend must know to use the topic, or None if the topic is reliamq's own."""
        if (foreign := self._foreign) is None:
            return None
        shared = Foreign(self._read_for_backend, routes=tuple(foreign.routes), queue=foreign.queue)
        if isinstance(foreign, Plain):
            return replace(shared, plain=True, by_place=foreign.id is None, body_field=foreign.body_field)
        return shared

    def _read_for_backend(self, message: Message) -> Message:
        """Return a message with as much of type, id and key as can be found; see :class:`reliamq.spi.Foreign`."""
        # The worker meets the same error again, and then the dead letter says it
        with suppress(Undecodable, InvalidMessage):
            message = self.identify(message)
            says_key = self._foreign.key if isinstance(self._foreign, Plain) else None
            if self._key_of is not None and says_key is None:
                return replace(message, key=self._key_of(self.read(self.update(message)), message.id))
        return message
