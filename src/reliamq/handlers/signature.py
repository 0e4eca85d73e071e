"""Inspects a handler's signature, and decides from each parameter's type what the parameter receives."""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from types import NoneType, UnionType
from typing import Any

from reliamq.handlers.connections import connection_name
from reliamq.handlers.parameters import (
    Effects,
    Parameter,
    Resolver,
    connection_parameter,
    get_model,
    get_resource,
    with_builtins,
)
from reliamq.spi import HandlerSignatureError
from reliamq.topics import Topic

__all__ = ["Signature", "SignatureReader", "name_of"]

_MESSAGE = Parameter(get_model, is_per_message=True)


@dataclass(frozen=True, slots=True)
class Signature:
    """What a handler function takes.

    Attributes:
        model: The class of its messages.
        resolvers: The parameters that are resolved for each call, by name.
        provided: The parameters that receive a value from `app.provide`, by name.
        per_message: For each parameter that has a value per message, whether it is declared as a list.
        connection_class: The name of the native connection that it takes instead of a session, or None.
        result_parameter: The parameter that receives the result of `call=`, or None.
    """

    model: type[Any]
    resolvers: Mapping[str, Resolver]
    provided: Mapping[str, type]
    per_message: Mapping[str, bool]
    connection_class: str | None = None
    result_parameter: str | None = None

    @property
    def takes_list(self) -> bool:
        return any(self.per_message.values())


class SignatureReader:
    """Reads the signature of one function.

    Args:
        label: The handler's name, for errors.
        function: The handler function.
        topic: The topic, whose models identify the message parameter.
        effects: The handler's `effects`.
        provided: The types that the application provides.
        parameters: Injectable types in addition to the built-in ones.
    """

    def __init__(
        self,
        label: str,
        function: Callable[..., Any],
        topic: Topic[Any],
        effects: Effects,
        provided: Sequence[type],
        parameters: Mapping[type, Parameter],
    ) -> None:
        self._label = label
        self._function = function
        self._topic = topic
        self._effects = effects
        self._provided_types = provided
        self._extra_parameters = parameters

        self._model: type[Any] | None = None
        self._resolvers: dict[str, Resolver] = {}
        self._provided: dict[str, type] = {}
        self._per_message: dict[str, bool] = {}
        self._connection_class: str | None = None
        self._resource_kind: object = None

    def read(self) -> Signature:
        """Return the signature, or raise HandlerSignatureError if a parameter cannot be filled."""
        self._read_parameters()

        if self._model is None:
            raise self._no_message_error()
        return Signature(self._model, self._resolvers, self._provided, self._per_message, self._connection_class)

    def _read_parameters(self) -> None:
        hints = self._type_hints()
        table = with_builtins(self._extra_parameters) | dict.fromkeys(self._topic.models, _MESSAGE)

        for declared in self._declared_parameters():
            if declared.kind in (declared.VAR_POSITIONAL, declared.VAR_KEYWORD, declared.POSITIONAL_ONLY):
                raise self._error(declared.name, "must be an ordinary named parameter")
            if declared.name not in hints:
                raise self._error(declared.name, "needs a type annotation, because parameters are filled by type")
            self._add(declared.name, hints[declared.name], table, has_default=declared.default is not declared.empty)

    def _no_message_error(self) -> HandlerSignatureError:
        models = " or ".join(model.__name__ for model in self._topic.models)
        return self._error(None, f"has no parameter for the message; topic '{self._topic.name}' has {models}")

    def _declared_parameters(self) -> Sequence[inspect.Parameter]:
        try:
            return list(inspect.signature(self._function).parameters.values())
        except (ValueError, TypeError) as error:  # the function is not written in Python
            raise self._error(None, f"has a signature that cannot be read: {error}") from error

    def _type_hints(self) -> dict[str, Any]:
        try:
            return typing.get_type_hints(self._function)
        except Exception as error:  # string annotations are evaluated here, and may raise anything
            problem = f"has an annotation that cannot be resolved where it stands: {type(error).__name__}: {error}"
            raise self._error(None, problem) from error

    def _add(self, name: str, hint: Any, table: Mapping[type, Parameter], *, has_default: bool) -> None:
        # A list parameter with a default is left to the function
        is_list = typing.get_origin(hint) in (list, Sequence) and len(typing.get_args(hint)) == 1 and not has_default
        kind = typing.get_args(hint)[0] if is_list else hint

        # Hints are compared by identity, because they may not be hashable
        parameter = next((entry for known, entry in table.items() if known is kind), None)
        if parameter is not None and (parameter.is_per_message or not is_list):
            self._add_resolved(name, kind, parameter, is_list=is_list)
        elif any(hint is provided for provided in self._provided_types):
            self._provided[name] = hint
        elif (connection_class := connection_name(hint)) is not None and not has_default:
            # After the provided types and defaults, with which a handler can take a connection of its own
            self._add_resolved(
                name, typing.get_origin(hint) or hint, connection_parameter(connection_class), is_list=False
            )
            self._connection_class = connection_class
        elif not has_default:
            raise self._error(name, f"has type {name_of(hint)}, which is neither {self._describe_known_types()}")

    def _add_resolved(self, name: str, kind: Any, parameter: Parameter, *, is_list: bool) -> None:
        self._check_allowed(name, kind, parameter)

        if parameter is _MESSAGE:
            if self._model is not None:
                raise self._error(name, "is a second message; a handler takes one")
            self._model = kind

        if parameter.resolve is get_resource:
            if self._resource_kind not in (None, kind):
                raise self._error(name, "is a second kind of session or connection; a handler has one transaction")
            self._resource_kind = kind

        self._resolvers[name] = parameter.resolve
        if parameter.is_per_message:
            self._per_message[name] = is_list

    def _check_allowed(self, name: str, kind: type, parameter: Parameter) -> None:
        is_async = inspect.iscoroutinefunction(self._function)
        if parameter.is_async not in (None, is_async):
            article = "an" if kind.__name__[0] in "AEIOU" else "a"
            actual = "an async def" if is_async else "a plain def"
            other = "a plain def" if is_async else "an async def"
            advice = f"take {parameter.counterpart}, or make it {other}"
            raise self._error(name, f"is {article} {kind.__name__}, but the handler is {actual}: {advice}")

        if parameter.effects not in (None, self._effects):
            restriction = f'which only effects="{parameter.effects}" has, not "{self._effects}"'
            raise self._error(name, f"is {parameter.description}, {restriction}")

    def _describe_known_types(self) -> str:
        models = ", ".join(model.__name__ for model in self._topic.models)
        injectable = "".join(f", {kind.__name__}" for kind in self._extra_parameters)
        provided = "".join(f", {kind.__name__}" for kind in self._provided_types)
        known = f"the topic's model ({models}), Delivery, AsyncSession, Session, FencingToken{injectable}"
        return f"{known} nor provided (app.provide{provided})"

    def _error(self, parameter: str | None, problem: str) -> HandlerSignatureError:
        return HandlerSignatureError(self._label, parameter, problem)


def name_of(hint: Any) -> str:
    """Return a type hint as it is written, without the names of modules."""
    if hint is NoneType:
        return "None"

    arguments = [name_of(argument) for argument in typing.get_args(hint)]
    if typing.get_origin(hint) in (typing.Union, UnionType):
        return " | ".join(arguments)

    name = getattr(hint, "__name__", str(hint))
    return f"{name}[{', '.join(arguments)}]" if arguments else name
