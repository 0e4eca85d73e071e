"""The `Saga` class, on which users declare a saga's functions, and the view of one instance."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Protocol

from pydantic import BaseModel

from reliamq.handlers import Backoff
from reliamq.handlers.functions import label_of
from reliamq.sagas.context import SagaContext
from reliamq.sagas.definition import Definition, MessageFunction, Phase, Route, TimeoutFunction
from reliamq.sagas.functions import message_models_of
from reliamq.sagas.records import InstanceRecord, SagaId, SagaTimeout, stored_id
from reliamq.sagas.state import StateCodec, StateUpcast
from reliamq.spi import ConfigurationError, HandlerSignatureError, ReliamqError
from reliamq.spi.arguments import NAME_CHARACTERS, check_name, check_time, check_whole_number, need
from reliamq.topics import Topic, type_name
from reliamq.topics.groups import SAGA_PREFIX
from reliamq.topics.json.model_serializer import JsonSerializer
from reliamq.topics.versions import check_type

__all__ = ["Saga", "SagaInstance"]


MAX_NAME_CHARACTERS = NAME_CHARACTERS - len(SAGA_PREFIX)
MAX_VERSION = 2**31 - 1  # the range of the column
ReadInstance = Callable[[str, str | None], Awaitable[InstanceRecord | None]]
"""Takes an id and a tenant, and returns the row of that instance."""


# A function takes only some of its topic's models. The type system cannot express that, so it is checked at import
class StartDecorator[S: BaseModel](Protocol):
    def __call__[T](self, function: Callable[[T, SagaContext], S], /) -> Callable[[T, SagaContext], S]: ...


class StepDecorator[S: BaseModel](Protocol):
    def __call__[T](self, function: Callable[[T, S, SagaContext], None], /) -> Callable[[T, S, SagaContext], None]: ...


@dataclass(frozen=True, slots=True)
class SagaInstance[S: BaseModel]:
    """A snapshot of one instance of a saga, from `Saga.load`. Times are in UTC, by the database's clock.

    Attributes:
        id: The id of the instance, as text.
        state: Its state. Changing it has no effect on the stored state.
        started_at: When it was started.
        updated_at: When it last handled a message or a timeout.
        completed_at: When it was completed, or None while it is open.
        timeouts: When each pending timeout is due, by the message type of its model, or `TYPE#NAME` if it has a name.
    """

    id: str
    state: S
    started_at: datetime
    updated_at: datetime
    completed_at: datetime | None
    timeouts: Mapping[str, datetime]

    @property
    def is_completed(self) -> bool:
        """Whether a function has called `SagaContext.complete`."""
        return self.completed_at is not None


class Saga[S: BaseModel]:
    """A process that spans several messages, with one stored state for each id. `app.include_saga` runs it.

    Its functions are plain `def`s without I/O. Each message runs one of them while its instance is locked. The state,
    the inbox row, the outgoing messages and the timeouts then commit together (G1).

    Args:
        name: Identifies the stored instances, so it must never change. The consumer group, and the internal topic for
            timeouts, are named `saga.NAME`.
        state: The pydantic model of the state, which is stored as up to 1 MiB of JSON.
        version: The version of the state. Raise it when old state needs an `upcast`, or old code must not update new
            state.
        retention: How long an instance and its history are kept after completion. It must be at least
            `worker.processed_window`. The default is 30 days, or that setting if it is longer.
        sensitive: If true, the dashboard and the CLI hide the state until an operator requests it, and logs and dead
            letters omit the text of errors. A sensitive or encrypted topic in a decorator implies it.
        retry: The retry policy for errors of the functions. The default is that of a handler.
        concurrency: How many messages of each topic one process handles at once. The default is that of a handler.
        broker: The name of the broker for the timeouts, in the `brokers` setting. Defaults to the `broker` setting.

    Raises:
        ConfigurationError: An argument is invalid.
    """

    def __init__(
        self,
        name: str,
        state: type[S],
        *,
        version: int = 1,
        retention: timedelta | None = None,
        sensitive: bool = False,
        retry: Backoff | None = None,
        concurrency: int | None = None,
        broker: str | None = None,
    ) -> None:
        check_name("Saga: name", name)
        need(len(name) <= MAX_NAME_CHARACTERS, "Saga: name", f"at most {MAX_NAME_CHARACTERS} characters", name)

        label = f"saga '{name}'"
        is_model = isinstance(state, type) and issubclass(state, BaseModel) and state is not BaseModel
        need(is_model, f"{label}: state", "the class of a pydantic model", state)
        check_whole_number(f"{label}: version", version, least=1)
        need(version <= MAX_VERSION, f"{label}: version", f"at most {MAX_VERSION:,}", version)
        need(isinstance(sensitive, bool), f"{label}: sensitive", "True or False", sensitive)
        need(isinstance(retry, Backoff | None), f"{label}: retry", "a Backoff, such as Backoff(attempts=3)", retry)
        if retention is not None:
            check_time(f"{label}: retention", retention)
        if concurrency is not None:
            check_whole_number(f"{label}: concurrency", concurrency, least=1)

        self.name = name
        self.sensitive = sensitive
        self._label = label
        self._retention = retention
        self._retry = retry
        self._concurrency = concurrency
        self._read: ReadInstance | None = None  # set by the application

        topic = Topic(SAGA_PREFIX + name, SagaTimeout, key=lambda due: due.saga_id, source=None, broker=broker)
        self._definition = Definition(name, StateCodec(state, version), topic)

    def __repr__(self) -> str:
        return f"<Saga '{self.name}' of {self._definition.codec.model.__name__}>"

    def start[M](self, topic: Topic[M], *, id: Callable[[M], SagaId]) -> StartDecorator[S]:
        """Call `def function(message, saga) -> State` for a message whose instance does not exist yet.

        The function returns the initial state. The annotation of `message` selects the message type, and may be a
        union. If the instance already exists, the message goes to the `on` or `after_completion` function for its type.

        Args:
            topic: The topic to consume.
            id: Returns the id of a message's instance: an integer, a UUID, or 1 to 200 printable characters.

        Raises:
            HandlerSignatureError: The function has other parameters, or is an `async def`.
            ConfigurationError: The type already has such a function, or the saga is already included.
        """
        return self._decorator("start", topic, id)

    def on[M](self, topic: Topic[M], *, id: Callable[[M], SagaId]) -> StepDecorator[S]:
        """Call `def function(message, state, saga)` for a message whose instance is open.

        The function changes the state in place. A message that arrives before its instance has started waits for an
        hour, and is then dead-lettered (G3). The arguments and errors are those of `start`.
        """
        return self._decorator("on", topic, id)

    def after_completion[M](self, topic: Topic[M], *, id: Callable[[M], SagaId]) -> StepDecorator[S]:
        """Call `def function(message, state, saga)` for a message whose instance has completed.

        The function may change the state and send messages, but cannot set timeouts. Without such a function, a late
        message is dead-lettered (G4). The arguments and errors are those of `start`.
        """
        return self._decorator("after_completion", topic, id)

    def timeout[T](self, function: Callable[[T, S, SagaContext], None], /) -> Callable[[T, S, SagaContext], None]:
        """Call `def function(timeout, state, saga)` when a timeout from `SagaContext.set_timeout` is due.

        The annotation of `timeout` selects the pydantic model, and may be a union. The errors are those of `start`.
        """
        label = label_of(function)
        self._require_not_included(label)
        timeouts = self._definition.timeouts

        for model in message_models_of(function, self._step_parameters):
            if not issubclass(model, BaseModel) or model is BaseModel:
                raise HandlerSignatureError(label, None, f"takes {model.__name__}, but a timeout is a pydantic model")

            name = type_name(model)
            check_type(f"{self._label}: the type of a timeout", name)
            if name in timeouts:
                raise self._duplicate("timeout", name, timeouts[name].function, label)
            timeouts[name] = TimeoutFunction(function, JsonSerializer(model))
        return function

    def upcast[U: StateUpcast](self, version: int) -> Callable[[U], U]:
        """Register the decorated function to convert stored state of a version to the next version.

        The function takes the state's JSON as a dict, and returns the new dict. Older state passes through each later
        upcast in order when its next message arrives. A version without an upcast needs no conversion. If the function
        raises, the message is dead-lettered.

        Args:
            version: The version that the function takes, which is less than the saga's.

        Raises:
            ConfigurationError: The version is invalid or already has an upcast, or the function is an `async def`.
        """
        codec = self._definition.codec
        what = f"{self._label}: the version of an upcast"
        check_whole_number(what, version, least=1)
        need(version < codec.version, what, f"less than the saga's version={codec.version}", version)

        def register(function: U) -> U:
            subject = f"{self._label}: the upcast of version {version}"
            need(callable(function) and not inspect.iscoroutinefunction(function), subject, "a plain def", function)
            if version in codec.upcasts:
                raise ConfigurationError(f"{subject} is registered twice; make both changes in one function")
            codec.upcasts[version] = function
            return function

        return register

    async def load(self, id: SagaId, *, tenant: str | None = None) -> SagaInstance[S] | None:
        """Return the committed state of an instance, or None if it has not started or has expired.

        This takes no lock. It uses the connections of `app.transaction`, or a new one if the application is closed.

        Args:
            id: The id of the instance.
            tenant: The tenant that the instance belongs to.

        Raises:
            ConfigurationError: The saga is not included in an application, or an argument is invalid.
            ReliamqError: The state has a newer version, or is invalid.
            OSError: The database is unreachable. This may also be a SQLAlchemy error.
        """
        if self._read is None:
            raise ConfigurationError(f"{self._label} has no application; call app.include_saga(…) first")
        try:
            saga_id = stored_id(id)
        except ValueError as error:
            raise ConfigurationError(f"{self._label}: id {error}") from None

        record = await self._read(saga_id, tenant)
        if record is None:
            return None

        try:
            state: Any = self._definition.codec.load(record.state, record.version)
        except ValueError as error:
            problem = f"{self._label}, id '{saga_id}': the state of version {record.version} cannot be read"
            if self.sensitive:
                raise ReliamqError(f"{problem}; the details are omitted because the data is sensitive") from None
            raise ReliamqError(f"{problem}: {error}") from error

        return SagaInstance(
            id=saga_id,
            state=state,
            started_at=_to_datetime(record.started_at),
            updated_at=_to_datetime(record.updated_at),
            completed_at=None if record.completed_at is None else _to_datetime(record.completed_at),
            timeouts={name: _to_datetime(timeout.due_at) for name, timeout in record.timeouts.items()},
        )

    @property
    def _step_parameters(self) -> Mapping[str, type]:
        return {"state": self._definition.codec.model, "saga": SagaContext}

    def _decorator(self, phase: Phase, topic: Topic[Any], get_id: Callable[[Any], SagaId]) -> Callable[[Any], Any]:
        need(isinstance(topic, Topic), f"{self._label}: {phase}: topic", "a Topic", topic)
        is_plain = callable(get_id) and not inspect.iscoroutinefunction(get_id)
        expected = "a plain function of the message, such as lambda order: order.id"
        need(is_plain, f"{self._label}: {phase}: id", expected, get_id)

        def register(function: Callable[..., Any]) -> Callable[..., Any]:
            label = label_of(function)
            self._require_not_included(label)

            others = {"saga": SagaContext} if phase == "start" else self._step_parameters
            for model in message_models_of(function, others):
                route = self._route(topic, model, label)
                if phase in route.functions:
                    raise self._duplicate(phase, model.__name__, route.functions[phase].function, label)
                route.functions[phase] = MessageFunction(function, get_id)

            self.sensitive = self.sensitive or topic.sensitive  # the state is made from these messages
            return function

        return register

    def _route(self, topic: Topic[Any], model: type, label: str) -> Route:
        if model not in topic.models:
            models = " or ".join(known.__name__ for known in topic.models)
            raise HandlerSignatureError(label, None, f"takes {model.__name__}, but topic '{topic.name}' has {models}")

        route = self._definition.routes.setdefault((topic.name, model), Route(topic, model))
        if route.topic is not topic:
            raise ConfigurationError(f"there are two topics named '{topic.name}'")
        return route

    def _duplicate(self, decorator: str, kind: str, first: Callable[..., Any], second: str) -> ConfigurationError:
        return ConfigurationError(
            f"{self._label} has two @….{decorator} functions for {kind}, {label_of(first)} and {second}; merge them"
        )

    def _require_not_included(self, label: str) -> None:
        if self._read is not None:
            raise ConfigurationError(
                f"cannot add {label} to {self._label}, which is already included, because it would never run; call "
                "include_saga after all functions of the saga are defined"
            )


def _to_datetime(seconds: float) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)
