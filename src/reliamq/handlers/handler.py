"""A registered handler, and the factory that validates a function and its options to create one."""

from __future__ import annotations

import inspect
import logging
import typing
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from typing import Any

from reliamq.handlers.backoff import Backoff
from reliamq.handlers.call_signatures import CallReader, ResultReader
from reliamq.handlers.factories import NO_FACTORIES, Factories
from reliamq.handlers.functions import check_runs, is_function, label_of
from reliamq.handlers.idempotency_key import IdempotencyKey, key_parameter
from reliamq.handlers.injection import with_dependencies
from reliamq.handlers.options import Batch, CircuitBreaker, RateLimit
from reliamq.handlers.parameters import Attempt, Effects, Parameter, Resolver, get_delivery, get_model, get_resource
from reliamq.handlers.sessions import SessionRequest, session_base
from reliamq.handlers.signature import Signature, SignatureReader
from reliamq.spi import HandlerSignatureError
from reliamq.spi.arguments import check_name, check_time, check_whole_number, need
from reliamq.topics import Topic, type_name

__all__ = [
    "CALL_GUARD",
    "Arguments",
    "Effects",
    "ExternalCall",
    "Handler",
    "HandlerFactory",
    "Providers",
    "Wrapper",
    "call_of",
    "connection_class_of",
    "guard_name",
    "models_of",
    "provided_types_of",
    "separate_sessions_of",
    "session_class_of",
    "session_request_of",
    "with_factories",
    "with_wrapper",
]

logger = logging.getLogger("reliamq")

Arguments = Callable[[Any, Any, Any], dict[str, Any]]
"""Builds a handler's keyword arguments from the fields of an `Attempt`."""
Providers = Mapping[type, object]
Wrapper = Callable[[Callable[..., Any], Effects], Callable[..., Any]]
"""Takes a handler function and its `effects`, and returns the function that workers call instead."""

CALL_GUARD = "call"
"""The key of the guard that holds the leases of `call=`, next to the keys that `guard_name` returns."""
_SLOTS: Mapping[Resolver, int] = {get_model: 0, get_delivery: 1, get_resource: 2}
"""Resolvers that only select a field of the attempt. They are applied by index, which saves calls on every message."""
NO_SESSION = (
    'handler %s has effects="transaction" and no parameter for the session: what it writes in a session of its own '
    "does not commit together with the processed id, and can happen twice"
)
NO_BATCHES_WITH_CALL = (
    "has call= and takes a batch, but each call has its own lease and commit; take one message, remove batch=, and "
    "increase concurrency= instead"
)


@dataclass(frozen=True, slots=True)
class Handler:
    """A function that handles one message type for a consumer group.

    If the function takes a union, the application has one `Handler` for each member. They share their batches, their
    circuit breaker and their rate limit.

    Attributes:
        function: The function that workers call.
        name: Its `module.qualname`, for errors and dead letters.
        topic: The topic that it consumes.
        group: Its consumer group.
        model: The class of its messages.
        effects: Where its effects are, which selects the idempotency guard.
        concurrency: How many messages one process handles at once.
        timeout: How long one call may take.
        retry: Its retry policy.
        slots: The parameters that receive the model (0), the delivery (1), or the session or fencing token (2).
        provided: The parameters that receive a value from `app.provide`, with their types.
        batch: How messages are collected for one call, or for one commit of several calls. None disables batching.
        outage: Its circuit breaker, if any.
        rate: Its rate limit, if any.
        takes_list: Whether the function takes a list of models. Deliveries are then passed as a list too.
    """

    function: Callable[..., Any]
    name: str
    topic: Topic[Any]
    group: str
    model: type[Any]
    effects: Effects
    concurrency: int
    timeout: timedelta
    retry: Backoff
    slots: tuple[tuple[str, int], ...]
    provided: tuple[tuple[str, type], ...]
    batch: Batch | None = None
    outage: CircuitBreaker | None = None
    rate: RateLimit | None = None
    takes_list: bool = False
    _resolvers: tuple[tuple[str, Resolver], ...] = field(default=(), repr=False)  # for parameters without a slot
    _connection_class: str | None = field(default=None, repr=False)
    _session_class: type | None = field(default=None, repr=False, kw_only=True)
    _is_sensitive: bool = field(default=False, repr=False, kw_only=True)  # as if its topic were sensitive
    _call: ExternalCall | None = field(default=None, repr=False)
    _union: tuple[type[Any], ...] = field(default=(), repr=False, kw_only=True)
    _recreate: Callable[..., Handler] | None = field(default=None, repr=False, compare=False, kw_only=True)

    @property
    def message_type(self) -> str:
        """The type of the messages that the handler takes."""
        return type_name(self.model)

    @property
    def is_async(self) -> bool:
        """Whether the handler is an `async def`."""
        return inspect.iscoroutinefunction(self.function)

    def arguments(self, providers: Mapping[type, object]) -> Arguments:
        """Return a function that builds the handler's keyword arguments for a message.

        Args:
            providers: The values that the application provides, by type.
        """
        constants = {name: providers[kind] for name, kind in self.provided}
        slots = self.slots
        resolvers = self._resolvers

        def build(model: Any, delivery: Any, resource: Any) -> dict[str, Any]:
            values = (model, delivery, resource)
            arguments = constants.copy()
            for name, index in slots:
                arguments[name] = values[index]
            return arguments

        def build_with_resolvers(model: Any, delivery: Any, resource: Any) -> dict[str, Any]:
            attempt = Attempt(model, delivery, resource)
            arguments = build(model, delivery, resource)
            for name, resolve in resolvers:
                arguments[name] = resolve(attempt)
            return arguments

        return build_with_resolvers if resolvers else build

    @classmethod
    def read(
        cls,
        function: Callable[..., Any],
        *,
        topic: Topic[Any],
        group: str,
        effects: Effects,
        concurrency: int,
        timeout: timedelta,
        retry: Backoff,
        provided: Sequence[type],
        has_session: bool = True,
        batch: Batch | None = None,
        outage: CircuitBreaker | None = None,
        rate: RateLimit | None = None,
    ) -> Handler:
        """Create a handler from a function's signature and the options of `Reliamq.handler`.

        `provided` lists the types that the application provides, and `has_session` says whether
        `effects="transaction"` supplies a SQLAlchemy session.

        Raises:
            HandlerSignatureError: The function cannot be a handler, for example because a parameter cannot be filled.
            ConfigurationError: An option is invalid.
        """
        return HandlerFactory(has_session=has_session, handler_class=cls).create(
            function,
            topic=topic,
            group=group,
            effects=effects,
            concurrency=concurrency,
            timeout=timeout,
            retry=retry,
            provided=provided,
            batch=batch,
            outage=outage,
            rate=rate,
        )


@dataclass(frozen=True, slots=True)
class ExternalCall:
    """The function in a handler's `call=`.

    Attributes:
        handler: The function, described as a handler of the same messages with `effects="lease"`.
        result_parameter: The parameter of the transactional handler that receives its result, or None.
    """

    handler: Handler
    result_parameter: str | None


def call_of(handler: Handler) -> ExternalCall | None:
    """Return the external call that precedes a handler's transaction, or None."""
    return handler._call


def models_of(handler: Handler) -> tuple[type[Any], ...]:
    """Return all the models that a handler's function takes, ordered by type name."""
    return handler._union or (handler.model,)


def provided_types_of(handler: Handler) -> set[type]:
    """Return the provided types that a handler, its call and their factories take."""
    provided = handler.provided + (() if handler._call is None else handler._call.handler.provided)
    return {kind for _, kind in provided}


def with_factories(handler: Handler, changed: type, types: Sequence[type], factories: Factories) -> Handler:
    """Return a handler as it is after the factory of one provided type has changed. Raises HandlerSignatureError."""
    if handler._recreate is None or changed not in provided_types_of(handler):
        return handler
    return replace(handler._recreate(provided=types, factories=factories), model=handler.model)


def with_wrapper(handler: Handler, kind: type, wrap: Callable[[Callable[..., Any]], Callable[..., Any]]) -> Handler:
    """Return a handler whose function and call are wrapped if they take a provided type."""
    if kind not in provided_types_of(handler):
        return handler

    if (call := handler._call) is not None:
        handler = replace(handler, _call=replace(call, handler=with_wrapper(call.handler, kind, wrap)))
    return replace(handler, function=wrap(handler.function)) if kind in dict(handler.provided).values() else handler


def with_topic(handler: Handler, topic: Topic[Any], types: Sequence[type], factories: Factories) -> Handler:
    """Return the same handler for another topic, on which its idempotency keys depend."""
    if handler._recreate is None:
        return replace(handler, topic=topic)
    return replace(handler._recreate(topic=topic, provided=types, factories=factories), model=handler.model)


def connection_class_of(handler: Handler) -> str | None:
    """Return the name of the native connection that a handler takes instead of a session, or None."""
    return handler._connection_class


def session_class_of(handler: Handler) -> type | None:
    """Return the most specific class of session that a handler and its factories take, or None."""
    return handler._session_class


def session_request_of(handler: Handler) -> SessionRequest:
    """Return what the guard needs to know about a handler's sessions."""
    provided = () if handler._session_class else tuple(separate_sessions_of(handler).values())
    return SessionRequest(handler._session_class, provided)


def separate_sessions_of(handler: Handler) -> dict[str, type]:
    """Return the parameters for provided sessions that are not built from the handler's own, with their classes."""
    own = [name for name, slot in handler.slots if slot == _SLOTS[get_resource]]
    return {
        name: kind
        for name, kind in handler.provided
        if session_base(kind) is not None and not any(parameter.startswith(f"{name}.") for parameter in own)
    }


def guard_name(handler: Handler) -> str:
    """Return the key of a handler's idempotency guard: its class of native connection, or else its `effects`."""
    return handler._connection_class or handler.effects


@dataclass(slots=True, kw_only=True)
class HandlerFactory:
    """Creates the handlers of one application.

    Attributes:
        has_session: Whether `effects="transaction"` supplies a SQLAlchemy session.
        parameters: Injectable types in addition to the built-in ones. See `reliamq.handlers.parameters`.
        wrappers: Applied to every handler function, innermost first. Framework integrations add theirs here.
        handler_class: The class to instantiate.
    """

    has_session: bool = True
    parameters: dict[type, Parameter] = field(default_factory=dict)
    wrappers: list[Wrapper] = field(default_factory=list)
    handler_class: type[Handler] = Handler

    def create(
        self,
        function: Callable[..., Any],
        *,
        topic: Topic[Any],
        group: str,
        effects: Effects,
        concurrency: int,
        timeout: timedelta,
        retry: Backoff,
        provided: Sequence[type],
        batch: Batch | None = None,
        outage: CircuitBreaker | None = None,
        rate: RateLimit | None = None,
        call: Callable[..., Any] | None = None,
        factories: Factories = NO_FACTORIES,
    ) -> Handler:
        """Create a handler. The arguments and errors are those of `Handler.read` and `Reliamq.handler`."""
        wrapped = self._wrap(function, effects)
        label = label_of(wrapped)
        check_runs(label, wrapped)
        _check_options(f"handler {label}", group, effects, concurrency, timeout, retry)
        _check_admission_options(f"handler {label}", outage, rate)

        parameters = {IdempotencyKey: key_parameter(topic, group), **self.parameters}
        if call is None:
            signature = SignatureReader(label, wrapped, topic, effects, provided, parameters, factories).read()
        else:
            _check_call_options(label, call, effects, batch)
            wrapped_call = self._wrap(call, "lease")
            call_label = f"{label}, call={label_of(call)}"
            check_runs(call_label, wrapped_call)

            call_reader = CallReader(call_label, wrapped_call, topic, "lease", provided, parameters, factories)
            result_reader = ResultReader(label, wrapped, topic, effects, provided, parameters, factories)
            signature = result_reader.read_with(call_reader.result_type())
            if signature.takes_list:
                raise HandlerSignatureError(label, None, NO_BATCHES_WITH_CALL)

        if effects == "transaction":
            self._check_session(label, signature)

        need(batch is None or isinstance(batch, Batch), f"handler {label}: batch", "a Batch", batch)
        if batch is not None or signature.takes_list:
            self._check_batching(label, signature, effects, has_rate=rate is not None)
            batch = batch or Batch()

        options: dict[str, Any] = {
            "topic": topic,
            "group": group,
            "effects": effects,
            "concurrency": concurrency,
            "timeout": timeout,
            "retry": retry,
            "batch": batch,
            "outage": outage,
            "rate": rate,
        }
        handler = self.handler_class(
            self._inject(function, signature, effects) or wrapped,
            label,
            model=signature.models[0],
            _union=signature.models if len(signature.models) > 1 else (),
            _recreate=partial(self.create, function, call=call, **options),
            **options,
            **_fields_of(signature),
        )
        if call is None:
            return handler

        call_signature = call_reader.read_for(signature.models)
        as_handler = replace(
            handler,
            function=self._inject(call, call_signature, "lease") or wrapped_call,
            name=label_of(call),
            effects="lease",
            **_fields_of(call_signature),
        )
        return replace(handler, _call=ExternalCall(as_handler, signature.result_parameter))

    def _inject(
        self, function: Callable[..., Any], signature: Signature, effects: Effects
    ) -> Callable[..., Any] | None:
        """Return the function that workers call if there are per-attempt dependencies, or else None."""
        if not signature.factory_arguments:
            return None
        # Inside the wrappers, so that a factory uses the same Django connection as the handler
        return self._wrap(with_dependencies(function, signature.factory_arguments), effects)

    def _wrap(self, function: Callable[..., Any], effects: Effects) -> Callable[..., Any]:
        for wrap in self.wrappers:
            function = wrap(function, effects)
        return function

    def _check_session(self, label: str, signature: Signature) -> None:
        session = next((name for name, resolve in signature.resolvers.items() if resolve is get_resource), None)
        if self.has_session and session is None:
            logger.warning(NO_SESSION, label)
        if session is not None and not self.has_session:
            kind = "a session" if signature.connection_class is None else "a native connection"
            raise HandlerSignatureError(label, session, f"is {kind}, but this application's transactions have none")

    def _check_batching(self, label: str, signature: Signature, effects: Effects, *, has_rate: bool) -> None:
        scalars = [name for name, is_list in signature.per_message.items() if not is_list]

        if scalars and (signature.takes_list or effects == "repeatable"):
            problem = "must be a list, such as list[Order], because the handler takes a batch"
            raise HandlerSignatureError(label, scalars[0], problem)

        if scalars and has_rate:
            problem = "has a rate and a batch, whose transaction would stay open while calls wait"
            raise HandlerSignatureError(label, None, problem)

        if effects == "lease" or (effects == "transaction" and not self.has_session):
            problem = 'takes a batch, which needs effects="repeatable", or "transaction" with SQLAlchemy'
            raise HandlerSignatureError(label, None, problem)


def _fields_of(signature: Signature) -> dict[str, Any]:
    """Return the fields of a `Handler` that say how the parameters of its function are filled."""
    resolvers = signature.resolvers.items()
    return {
        "slots": tuple((name, _SLOTS[resolve]) for name, resolve in resolvers if resolve in _SLOTS),
        "provided": tuple(signature.provided.items()),
        "takes_list": signature.takes_list,
        "_resolvers": tuple((name, resolve) for name, resolve in resolvers if resolve not in _SLOTS),
        "_connection_class": signature.connection_class,
        "_session_class": signature.session_class,
    }


def _check_call_options(label: str, call: object, effects: Effects, batch: Batch | None) -> None:
    need(is_function(call), f"handler {label}: call", "a def or an async def, such as call=charge_card", call)

    if effects != "transaction":
        problem = f'has call=, whose result is stored in a transaction; pass effects="transaction", not "{effects}"'
        raise HandlerSignatureError(label, None, problem)
    if batch is not None:
        raise HandlerSignatureError(label, None, NO_BATCHES_WITH_CALL)


def _check_options(what: str, group: object, effects: object, concurrency: int, timeout: object, retry: object) -> None:
    check_name(f"{what}: group", group)
    need(effects in typing.get_args(Effects), f"{what}: effects", f"one of {typing.get_args(Effects)}", effects)
    check_whole_number(f"{what}: concurrency", concurrency, least=1)
    check_time(f"{what}: timeout", timeout)
    need(isinstance(retry, Backoff), f"{what}: retry", "a Backoff, such as Backoff(attempts=3)", retry)


def _check_admission_options(what: str, outage: object, rate: object) -> None:
    expected = "a CircuitBreaker, such as CircuitBreaker(on=ConnectionError)"
    need(outage is None or isinstance(outage, CircuitBreaker), f"{what}: outage", expected, outage)
    need(rate is None or isinstance(rate, RateLimit), f"{what}: rate", "a RateLimit, such as RateLimit(100)", rate)
