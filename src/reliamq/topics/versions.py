"""Lets the models of a topic change while old messages still wait: a fixed name for a type, and upcasts."""

from __future__ import annotations

import builtins
import inspect
from collections.abc import Callable
from dataclasses import replace
from typing import Any, TypeVar

from pydantic import BaseModel

from reliamq.spi import ConfigurationError, Message
from reliamq.spi.arguments import need, shown
from reliamq.topics.bodies import json_in
from reliamq.topics.exact_json import dump_exact
from reliamq.topics.json import check_type, type_name

__all__ = ["Upcast", "Upcasts", "message"]

M = TypeVar("M", bound=BaseModel)
Upcast = Callable[[dict[str, Any]], dict[str, Any] | tuple[str | type[BaseModel], dict[str, Any]]]
"""Takes the JSON of a message.  Returns the JSON for today's model, or another type and the JSON for that."""


def message(*, type: str) -> Callable[[builtins.type[M]], builtins.type[M]]:
    """Give the messages of the decorated pydantic model a type that stays when the class is renamed.

    type: 1 to 255 printable characters.  Several classes of one topic may have the same, and each reads the messages.
    Raises ConfigurationError if the type is wrong, or if the class is no pydantic model.
    """
    check_type("message: type", type)

    def name(model: builtins.type[M]) -> builtins.type[M]:
        need(inspect.isclass(model) and issubclass(model, BaseModel), "what @message decorates", "a model", model)
        model.__message_type__ = type  # type: ignore[attr-defined]  # see type_name
        return model

    return name


class Upcasts(dict[str, Upcast]):
    """The functions that bring old messages of one topic up to date, by the type that each takes."""

    def add(self, topic: str, message_type: str, function: Upcast) -> None:
        """Add a function.  Raises ConfigurationError if it is no plain function, or the type has one already."""
        what = f"topic '{topic}': the upcast of type '{message_type}'"
        need(callable(function) and not inspect.iscoroutinefunction(function), what, "a plain function", function)
        if message_type in self:
            raise ConfigurationError(f"{what} is there twice; let one function do both changes")
        self[message_type] = function

    def apply(self, old: Message) -> Message:
        """Return a message with today's type and body.  Raises ValueError if its JSON or a function fails."""
        if old.type not in self:
            return old
        name, body, applied = old.type, json_in(old.body), set[str]()
        if not isinstance(body, dict):
            raise ValueError(f"its body is no JSON object, but {shown(body)}")
        try:
            while name in self and name not in applied:  # the new type may have an upcast of its own
                applied.add(name)
                name, body = _type_and_body(name, self[name](body))
            return replace(old, type=name, body=dump_exact(body))
        except Exception as error:  # the user's function
            raise ValueError(f"the upcast of type '{name}' failed: {type(error).__name__}: {error}") from error


def _type_and_body(name: str, result: object) -> tuple[str, dict[str, Any]]:
    """Return what an upcast for the type `name` has made.  Raises TypeError if it returned something else."""
    match result:
        case dict(body):
            return name, body
        case (str(other), dict(body)):
            return other, body
        case (type() as model, dict(body)) if issubclass(model, BaseModel):
            return type_name(model), body
    raise TypeError(f"it must return a dict, or a type and a dict, not {shown(result)}")
