"""Reads the signature of a handler when the handler is registered.

The type of a parameter says what it gets: the message, delivery, database session, fencing token, or a provided value.
"""

from __future__ import annotations

import inspect
import logging
import sys
import typing
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal

from pydantic import BaseModel

from reliamq.handlers.backoff import Backoff
from reliamq.handlers.functions import check_runs, label_of
from reliamq.handlers.options import Batch, CircuitBreaker, RateLimit
from reliamq.spi import Delivery, FencingToken, HandlerSignatureError
from reliamq.spi.arguments import check_name, check_time, check_whole_number, need
from reliamq.topics import Topic, type_name

__all__ = ["Arguments", "Effects", "Handler", "Providers", "check_options"]

logger = logging.getLogger("reliamq")
Effects = Literal["transaction", "lease", "repeatable"]
# Takes the model, the delivery, and what the guard gives: a session, a fencing token or None
Arguments = Callable[[Any, Any, Any], dict[str, Any]]
Providers = Mapping[type, object]

_MODEL, _DELIVERY, _RESOURCE = range(3)
_PLAIN_SESSION = ("a Session", "an async def", "an AsyncSession", "a plain def")
_ASYNC_SESSION = ("an AsyncSession", "a plain def", "a sqlalchemy.orm.Session", "an async def")


@dataclass(frozen=True, slots=True)
class Handler:
    """A function that handles one kind of message for a group.

    function: the user's function.  name: its `module.qualname`, for errors and dead letters.
    model: the class of the messages that it takes.  timeout: how long one call may take.
    slots: the parameters that get another value for each message, such as the model or the session.
    provided: the parameters that always get the value that the application provides for their type.
    batch: how messages are gathered for one call, or for one commit of several calls; None: they are not.
    takes_list: whether the function takes a list of models.  Then its `arguments` take lists of deliveries too.
    outage, rate: None unless the handler pauses during outages, or has a limit of calls.
    """

    function: Callable[..., Any]
    name: str
    topic: Topic[Any]
    group: str
    model: type[BaseModel]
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

    @property
    def message_type(self) -> str:
        """The type of the messages that the handler takes."""
        return type_name(self.model)

    @property
    def is_async(self) -> bool:
        """Whether the handler is an `async def`."""
        return inspect.iscoroutinefunction(self.function)

    def arguments(self, providers: Mapping[type, object]) -> Arguments:
        """Return a function that makes the handler's keyword arguments for a message.

        providers: the values that the application provides, by type.
        """
        constants = {name: providers[kind] for name, kind in self.provided}
        slots = self.slots

        def arguments(model: BaseModel, delivery: Delivery, resource: Any) -> dict[str, Any]:
            values, made = (model, delivery, resource), constants.copy()
            for name, index in slots:
                made[name] = values[index]
            return made

        return arguments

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
        """Make a handler from a function and its signature.  provided: the types of which the application has a value.

        has_session: whether `effects="transaction"` hands out a session of SQLAlchemy.
        Raises HandlerSignatureError if the function cannot be a handler, for example because a parameter cannot be
        filled, and ConfigurationError if an option is wrong.
        """
        label = label_of(function)
        check_runs(label, function)
        check_options(f"handler {label}", group, effects, concurrency, timeout, retry)
        an_outage = "a CircuitBreaker, such as CircuitBreaker(on=ConnectionError)"
        a_rate = "a RateLimit, such as RateLimit(100)"
        need(outage is None or isinstance(outage, CircuitBreaker), f"handler {label}: outage", an_outage, outage)
        need(rate is None or isinstance(rate, RateLimit), f"handler {label}: rate", a_rate, rate)
        reader = _SignatureReader(label, function, topic, effects, provided)
        slots, constants, model = reader.read()
        session = next((name for name, index in slots if index == _RESOURCE and effects == "transaction"), None)
        if effects == "transaction" and has_session and session is None:
            logger.warning(NO_SESSION, label)
        if session is not None and not has_session:
            raise HandlerSignatureError(label, session, "is a session, but this application's transactions have none")
        batch = reader.checked_batch(batch, has_session, has_rate=rate is not None)
        return cls(
            function,
            label,
            topic,
            group,
            model,
            effects,
            concurrency,
            timeout,
            retry,
            slots,
            constants,
            batch,
            outage,
            rate,
            reader.takes_list,
        )


def check_options(what: str, group: object, effects: object, concurrency: int, timeout: object, retry: object) -> None:
    """Raise ConfigurationError if an option of a handler is wrong.  what: the name of the handler, for the error."""
    check_name(f"{what}: group", group)
    need(effects in typing.get_args(Effects), f"{what}: effects", f"one of {typing.get_args(Effects)}", effects)
    check_whole_number(f"{what}: concurrency", concurrency, least=1)
    check_time(f"{what}: timeout", timeout)
    need(isinstance(retry, Backoff), f"{what}: retry", "a Backoff, such as Backoff(attempts=3)", retry)


NO_SESSION = (
    'handler %s has effects="transaction" and no parameter for the session: what it writes in a session of its own '
    "does not commit together with the processed id, and can happen twice"
)


class _SignatureReader:
    """Decides by the types in a handler's signature what each parameter gets."""

    def __init__(
        self, label: str, function: Callable[..., Any], topic: Topic[Any], effects: Effects, provided: Sequence[type]
    ) -> None:
        self._label, self._function, self._topic = label, function, topic
        self._effects, self._provided = effects, provided
        self._slots: list[tuple[str, int]] = []
        self._constants: list[tuple[str, type]] = []
        self._model: type[BaseModel] | None = None
        self._listed: dict[str, bool] = {}  # for the parameters of message and delivery: whether each is a list

    def read(self) -> tuple[tuple[tuple[str, int], ...], tuple[tuple[str, type], ...], type[BaseModel]]:
        hints = self._hints()
        for parameter in self._parameters():
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD, parameter.POSITIONAL_ONLY):
                raise self._fault(parameter.name, "must be an ordinary named parameter")
            if parameter.name not in hints:
                raise self._fault(parameter.name, "needs a type annotation, because parameters are filled by type")
            self._resolve(parameter.name, hints[parameter.name], parameter.default is not parameter.empty)
        if self._model is None:
            models = " or ".join(model.__name__ for model in self._topic.models)
            raise self._fault(None, f"has no parameter for the message; topic '{self._topic.name}' has {models}")
        return tuple(self._slots), tuple(self._constants), self._model

    @property
    def takes_list(self) -> bool:
        return any(self._listed.values())

    def checked_batch(self, batch: Batch | None, has_session: bool, *, has_rate: bool) -> Batch | None:
        """Return how messages are gathered for the function; None if they are not.  Call this after `read`."""
        need(batch is None or isinstance(batch, Batch), f"handler {self._label}: batch", "a Batch", batch)
        if batch is None and not self.takes_list:
            return None
        single = [name for name, is_list in self._listed.items() if not is_list]
        if single and (self.takes_list or self._effects == "repeatable"):
            raise self._fault(single[0], "must be a list, such as list[Order], because the handler takes a batch")
        if single and has_rate:
            raise self._fault(None, "has a rate and a batch, whose transaction would stay open while calls wait")
        if self._effects == "lease" or (self._effects == "transaction" and not has_session):
            raise self._fault(None, 'takes a batch, which needs effects="repeatable", or "transaction" with SQLAlchemy')
        return batch or Batch()

    def _parameters(self) -> Sequence[inspect.Parameter]:
        try:
            return list(inspect.signature(self._function).parameters.values())
        except (ValueError, TypeError) as error:  # the function is not written in Python
            raise self._fault(None, f"has a signature that cannot be read: {error}") from error

    def _hints(self) -> dict[str, Any]:
        try:
            return typing.get_type_hints(self._function)
        except Exception as error:  # an annotation that is text is evaluated here, and may raise anything
            fault = f"has an annotation that cannot be resolved where it stands: {type(error).__name__}: {error}"
            raise self._fault(None, fault) from error

    def _resolve(self, name: str, hint: Any, has_default: bool) -> None:
        # With a default, a list is the function's own matter
        is_list = typing.get_origin(hint) in (list, Sequence) and len(typing.get_args(hint)) == 1 and not has_default
        each = typing.get_args(hint)[0] if is_list else hint
        if any(each is model for model in self._topic.models):
            self._take_model(name, each)
            self._listed[name] = is_list
        elif each is Delivery:
            self._slots.append((name, _DELIVERY))
            self._listed[name] = is_list
        elif (is_async_session := _is_async_session(hint)) is not None:
            self._take_session(name, is_async_session)
        elif hint is FencingToken:
            self._need(name, "lease", "a fencing token")
        elif any(hint is kind for kind in self._provided):  # a hint may not be hashable
            self._constants.append((name, hint))
        elif not has_default:
            raise self._fault(name, f"has type {_named(hint)}, which is neither {self._known()}")

    def _take_model(self, name: str, model: type[BaseModel]) -> None:
        if self._model is not None:
            raise self._fault(name, "is a second message; a handler takes one")
        self._model = model
        self._slots.append((name, _MODEL))

    def _take_session(self, name: str, is_async_session: bool) -> None:
        is_async = inspect.iscoroutinefunction(self._function)
        if is_async is not is_async_session:
            given, kind, wanted, other = _PLAIN_SESSION if is_async else _ASYNC_SESSION
            raise self._fault(name, f"is {given}, but the handler is {kind}: take {wanted}, or make it {other}")
        self._need(name, "transaction", "the session of the effect's transaction")

    def _need(self, name: str, effects: Effects, what: str) -> None:
        if self._effects != effects:
            raise self._fault(name, f'is {what}, which only effects="{effects}" has, not "{self._effects}"')
        self._slots.append((name, _RESOURCE))

    def _known(self) -> str:
        models = ", ".join(model.__name__ for model in self._topic.models)
        extra = "".join(f", {kind.__name__}" for kind in self._provided)
        known = f"the topic's model ({models}), Delivery, AsyncSession, Session, FencingToken"
        return f"{known} nor provided (app.provide{extra})"

    def _fault(self, parameter: str | None, fault: str) -> HandlerSignatureError:
        return HandlerSignatureError(self._label, parameter, fault)


def _is_async_session(hint: Any) -> bool | None:
    """Return True for `AsyncSession`, False for `Session`, and None for any other type of a parameter."""
    if "sqlalchemy.orm" not in sys.modules:  # a handler with a session has loaded it
        return None
    from sqlalchemy.ext.asyncio import AsyncSession
    from sqlalchemy.orm import Session

    return hint is AsyncSession if hint in (AsyncSession, Session) else None


def _named(hint: Any) -> str:
    return getattr(hint, "__name__", str(hint))
