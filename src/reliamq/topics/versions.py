"""Schema evolution while old messages are still pending: stable type names and upcasts."""

from __future__ import annotations

import builtins
import inspect
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from pydantic import BaseModel

from reliamq.spi import ConfigurationError, Message
from reliamq.spi.arguments import need, shown
from reliamq.topics.formats import Format
from reliamq.topics.models.classes import MODEL_KINDS, is_model_class

__all__ = ["TYPE_CHARACTERS", "Upcast", "Upcasts", "check_type", "message", "type_name"]

TYPE_CHARACTERS = 255  # the width of the outbox column

Upcast = Callable[[dict[str, Any]], dict[str, Any] | tuple[str | type[Any], dict[str, Any]]]
"""Takes the JSON body of a message. Returns the body for the current model, or a new type and its body."""


def type_name(model: type[Any]) -> str:
    """Return the message type of a model: the name from `@message` or `__message_type__`, or else the class name.

    A Protobuf class has its full name, such as `shop.Order`.
    """
    descriptor = None if issubclass(model, BaseModel) else getattr(model, "DESCRIPTOR", None)
    return getattr(model, "__message_type__", getattr(descriptor, "full_name", model.__name__))


def check_type(what: str, name: object) -> None:
    """Raise `ConfigurationError` about the parameter `what` unless `name` is a valid message type."""
    is_valid = isinstance(name, str) and name.isprintable() and 0 < len(name) <= TYPE_CHARACTERS
    need(is_valid, what, f"1 to {TYPE_CHARACTERS} printable characters", name)


def message[M](*, type: str) -> Callable[[builtins.type[M]], builtins.type[M]]:
    """Give the decorated model a message type that does not change when the class is renamed.

    On a dataclass, put it above `@dataclass`.

    Args:
        type: 1 to 255 printable characters. Several models of a topic may share a type, and each can read its messages.

    Raises:
        ConfigurationError: The type is invalid, or the class is not a pydantic model, dataclass or msgspec struct.
    """
    check_type("message: type", type)

    def decorate(model: builtins.type[M]) -> builtins.type[M]:
        need(is_model_class(model), "the target of @message", f"a {MODEL_KINDS} (put it above @dataclass)", model)
        model.__message_type__ = type  # type: ignore[attr-defined]  # see type_name
        return model

    return decorate


class Upcasts(dict[str, Upcast]):
    """The upcasts of one topic, by the message type that each accepts."""

    def add(self, topic: str, message_type: str, function: Upcast) -> None:
        """Register an upcast.

        Raises:
            ConfigurationError: The function is not synchronous, or the type already has an upcast.
        """
        what = f"topic '{topic}': the upcast of type '{message_type}'"
        need(callable(function) and not inspect.iscoroutinefunction(function), what, "a plain function", function)
        if message_type in self:
            raise ConfigurationError(f"{what} is registered twice; make both changes in one function")
        self[message_type] = function

    def apply(self, old: Message, body_format: Format) -> Message:
        """Return the message with its current type and body.

        Raises:
            ValueError: The body is not a JSON object, or an upcast failed.
        """
        if old.type not in self:
            return old

        name = old.type
        body = body_format.fields_of(old.body, name)
        if not isinstance(body, dict):
            raise ValueError(f"its body is not a JSON object, but {shown(body)}")

        applied: set[str] = set()
        try:
            while name in self and name not in applied:  # the new type may have an upcast of its own
                applied.add(name)
                name, body = _unpack_result(name, self[name](body))
            return replace(old, type=name, body=body_format.with_fields(body))
        except Exception as error:  # raised by the user's function
            raise ValueError(f"the upcast of type '{name}' failed: {type(error).__name__}: {error}") from error


def _unpack_result(name: str, result: object) -> tuple[str, dict[str, Any]]:
    """Return the type and the body from the result of the upcast for `name`."""
    match result:
        case dict(body):
            return name, body
        case (str(other), dict(body)):
            return other, body
        case (type() as model, dict(body)) if is_model_class(model):
            return type_name(model), body
    raise TypeError(f"it must return a dict, or a type and a dict, not {shown(result)}")
