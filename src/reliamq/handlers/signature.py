"""Inspects a handler's signature, and decides from each parameter's type what the parameter receives."""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from reliamq.handlers.connections import connection_name
from reliamq.handlers.factories import Factories, Factory
from reliamq.handlers.functions import describe_unresolved
from reliamq.handlers.hints import item_of, members_of, name_of, without_aliases
from reliamq.handlers.injection import FactoryArguments
from reliamq.handlers.parameters import (
    Effects,
    Parameter,
    Resolver,
    connection_parameter,
    get_model,
    get_resource,
    with_builtins,
)
from reliamq.handlers.sessions import session_base
from reliamq.runtime.signatures import signature_of
from reliamq.spi import HandlerSignatureError
from reliamq.topics import Topic, type_name

__all__ = ["Signature", "SignatureReader"]


@dataclass(frozen=True, slots=True)
class Signature:
    """What a handler function takes, including what its factories take. See `reliamq.handlers.injection`.

    Attributes:
        models: The classes of its messages, ordered by type name.
        resolvers: The parameters that are resolved for each call, by name.
        provided: The parameters that receive a value from `app.provide`, by name.
        per_message: For each parameter that has a value per message, whether it is declared as a list.
        connection_class: The name of the native connection that it takes instead of a session, or None.
        result_parameter: The parameter that receives the result of `call=`, or None.
        factory_arguments: The parameters that belong to the factories of its dependencies.
        session_class: The most specific class of session that it takes, or None.
    """

    models: tuple[type[Any], ...]
    resolvers: Mapping[str, Resolver]
    provided: Mapping[str, type]
    per_message: Mapping[str, bool]
    connection_class: str | None = None
    result_parameter: str | None = None
    factory_arguments: FactoryArguments = field(default_factory=dict)
    session_class: type | None = None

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
        factories: The factories of the provided types that are built for each attempt.
    """

    def __init__(
        self,
        label: str,
        function: Callable[..., Any],
        topic: Topic[Any],
        effects: Effects,
        provided: Sequence[type],
        parameters: Mapping[type, Parameter],
        factories: Factories,
    ) -> None:
        self._label = label
        self._function = function
        self._topic = topic
        self._effects = effects
        self._provided_types = provided
        self._extra_parameters = parameters
        self._factories = factories

        self._message_parameter: str | None = None  # the function's own
        self._models: dict[str, tuple[type[Any], ...]] = {}  # by parameter
        self._factory_arguments: dict[type, dict[str, str]] = {}
        self._factory_path: list[type] = []  # the types whose factories are being read, outermost first
        self._resolvers: dict[str, Resolver] = {}
        self._provided: dict[str, type] = {}
        self._per_message: dict[str, bool] = {}
        self._connection_class: str | None = None
        self._resource_kind: type | None = None

    def read(self) -> Signature:
        """Return the signature, or raise HandlerSignatureError if a parameter cannot be filled."""
        self._read_parameters()

        if self._message_parameter is None:
            raise self._no_message_error()

        if not self._per_message[self._message_parameter]:
            self._refuse_lists_in_factories()
        return self._signature_for(self._models[self._message_parameter])

    def _refuse_lists_in_factories(self) -> None:
        for sources in self._factory_arguments.values():
            for name in filter(self._per_message.get, sources.values()):
                raise self._error(name, "is a list, but the handler takes one message; use a list in both or neither")

    def _signature_for(self, models: tuple[type[Any], ...]) -> Signature:
        """Return the signature, after checking that each parameter for the message accepts all of `models`."""
        for name, accepted in self._models.items():
            if not set(models) <= set(accepted):
                expected = " | ".join(map(name_of, models))
                problem = f"takes {' | '.join(map(name_of, accepted))}, but its handler takes {expected}"
                subject = None if name == self._message_parameter else name
                raise self._error(subject, f"{problem}; both get the same message, so annotate it with {expected}")

        return Signature(
            models,
            self._resolvers,
            self._provided,
            self._per_message,
            self._connection_class,
            factory_arguments=self._factory_arguments,
            session_class=self._resource_kind if session_base(self._resource_kind) else None,
        )

    def _read_parameters(self) -> None:
        hints = self._type_hints()
        table = with_builtins(self._extra_parameters)

        for declared in self._declared_parameters():
            self._add_declared(declared.name, declared, hints, table)

    def _add_declared(
        self, name: str, declared: inspect.Parameter, hints: Mapping[str, Any], table: Mapping[type, Parameter]
    ) -> None:
        if declared.kind in (declared.VAR_POSITIONAL, declared.VAR_KEYWORD, declared.POSITIONAL_ONLY):
            raise self._error(name, "must be an ordinary named parameter")
        if declared.name not in hints:
            raise self._error(name, "needs a type annotation, because parameters are filled by type")
        self._add(name, hints[declared.name], table, has_default=declared.default is not declared.empty)

    def _no_message_error(self) -> HandlerSignatureError:
        models = " or ".join(model.__name__ for model in self._topic.models)
        return self._error(None, f"has no parameter for the message; topic '{self._topic.name}' has {models}")

    def _declared_parameters(self) -> Sequence[inspect.Parameter]:
        try:
            return list(signature_of(self._function).parameters.values())
        except (ValueError, TypeError) as error:  # the function is not written in Python
            raise self._error(None, f"has a signature that cannot be read: {error}") from error

    def _type_hints(self) -> dict[str, Any]:
        try:
            return typing.get_type_hints(self._function)
        except Exception as error:  # string annotations are evaluated here, and may raise anything
            raise self._error(None, describe_unresolved(error)) from error

    def _add(self, name: str, hint: Any, table: Mapping[type, Parameter], *, has_default: bool) -> None:
        # A list, a union or an alias with a default is left to the function
        hint, members, is_list = (hint, [hint], False) if has_default else self._expand(name, hint)
        if any(map(self._is_model, members)):
            self._add_message(name, members, is_list=is_list)
            return

        kind = members[0] if len(members) == 1 else hint

        # Hints are compared by identity, because they may not be hashable
        parameter = next((entry for known, entry in table.items() if known is kind), None)
        if parameter is not None and (parameter.is_per_message or not is_list):
            self._add_resolved(name, kind, parameter, is_list=is_list)
        elif any(hint is provided for provided in self._provided_types):
            self._provided[name] = hint
            if hint in self._factories:
                self._add_factory(name, self._factories[hint], table)
        elif (connection_class := connection_name(hint)) is not None and not has_default:
            # After the provided types and defaults, with which a handler can take a connection of its own
            self._add_resolved(
                name, typing.get_origin(hint) or hint, connection_parameter(connection_class), is_list=False
            )
            self._connection_class = connection_class
        elif (base := session_base(hint)) is not None and not has_default:
            self._add_resolved(name, hint, table[base], is_list=False)
        elif not has_default:
            problem = f"has type {name_of(hint)}, which is neither {self._describe_known_types()}"
            advice = "; provide it before you register the handler" if self._factory_path else ""
            raise self._error(name, problem + advice)

    def _expand(self, name: str, hint: Any) -> tuple[Any, Sequence[Any], bool]:
        """Return a hint without aliases, the types that it or its items may have, and whether it is a list."""
        try:
            hint = without_aliases(hint)
            item = item_of(hint)
            return hint, members_of(hint if item is None else item), item is not None
        except Exception as error:  # the value of a `type` statement is evaluated here
            raise self._error(name, describe_unresolved(error)) from error

    def _is_model(self, hint: Any) -> bool:
        return any(hint is model for model in self._topic.models)

    def _add_message(self, name: str, members: Sequence[Any], *, is_list: bool) -> None:
        by_type: dict[str, type[Any]] = {}
        for member in members:
            if not self._is_model(member):
                models = ", ".join(model.__name__ for model in self._topic.models)
                problem = f"includes {name_of(member)}, which is not a model of topic '{self._topic.name}' ({models})"
                raise self._error(name, f"{problem}; use only the topic's models in the union")
            if (other := by_type.setdefault(type_name(member), member)) is not member:
                problem = f"includes {other.__name__} and {member.__name__}, which share the type '{type_name(member)}'"
                raise self._error(name, f"{problem}; remove one of them from the union")

        if not self._factory_path:
            if self._message_parameter is not None:
                raise self._error(name, "is a second message; a handler takes one")
            self._message_parameter = name

        self._models[name] = tuple(by_type[message_type] for message_type in sorted(by_type))
        self._resolvers[name] = get_model
        self._per_message[name] = is_list

    def _add_factory(self, name: str, factory: Factory, table: Mapping[type, Parameter]) -> None:
        """Add the parameters of the factory that builds the parameter `name`."""
        self._check_factory(name, factory)
        if factory.kind in self._factory_arguments:
            return

        self._factory_path.append(factory.kind)
        try:
            hints = factory.type_hints()
        except Exception as error:  # string annotations are evaluated here, and may raise anything
            raise self._error(name, describe_unresolved(error)) from error

        sources = self._factory_arguments[factory.kind] = {}
        for declared in factory.parameters():
            source = f"{name}.{declared.name}"
            if declared.name in hints or declared.default is declared.empty:
                self._add_declared(source, declared, hints, table)
            if source in self._resolvers or source in self._provided:
                sources[declared.name] = source
        self._factory_path.pop()

    def _check_factory(self, name: str, factory: Factory) -> None:
        if factory.kind in self._factory_path:
            cycle = " -> ".join(kind.__name__ for kind in (*self._factory_path, factory.kind))
            raise self._error(name, f"closes a dependency cycle, {cycle}; remove one of these parameters")

        subject = f"needs the factory of {factory.kind.__name__}"
        if factory.is_generator:
            decorator = "asynccontextmanager" if factory.is_async else "contextmanager"
            raise self._error(name, f"{subject}, which contains yield; decorate it with @contextlib.{decorator}")
        if factory.is_own_context_manager:  # writes in its exit code would be lost, but the handler may enter it too
            advice = (
                "provide a @contextmanager or @asynccontextmanager function that enters and yields it, "
                "or, if the handler enters it, a function that returns it"
            )
            raise self._error(name, f"{subject}, which is a context manager that would not be entered; {advice}")
        if factory.is_async and not inspect.iscoroutinefunction(self._function):
            advice = "make the factory a plain def, or the handler an async def"
            raise self._error(name, f"{subject}, which is async, but the handler is a plain def; {advice}")

    def _add_resolved(self, name: str, kind: Any, parameter: Parameter, *, is_list: bool) -> None:
        self._check_allowed(name, kind, parameter)

        if parameter.resolve is get_resource:
            if self._resource_kind is None or issubclass(kind, self._resource_kind):
                self._resource_kind = kind
            elif not issubclass(self._resource_kind, kind):
                raise self._error(name, "is a second kind of session or connection; a handler has one transaction")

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
        if self._factory_path:
            problem = f"(in the factory of {self._factory_path[-1].__name__}) {problem}"
        return HandlerSignatureError(self._label, parameter, problem)
