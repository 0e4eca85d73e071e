"""The part of an application that users call while their modules are imported.  It reads no setting."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from datetime import timedelta
from functools import wraps
from typing import Any, ParamSpec, TypeAlias, TypeVar, Unpack, overload
from zoneinfo import ZoneInfo

from pydantic import BaseModel

from reliamq.app.guards import OwnStores
from reliamq.app.registry import Registry
from reliamq.consuming import Middleware
from reliamq.handlers import Backoff, Batch, Effects, Handler, Outage, Rate
from reliamq.handlers.functions import label_of
from reliamq.schedules import Missed, Schedule, Times, effects_for, taking_the_run
from reliamq.settings import Tenant
from reliamq.spi import ConfigurationError, Durability, GroupSpec
from reliamq.tenancy.context import TenantHandler
from reliamq.topics import DEFAULT_MAX_MESSAGE_BYTES, DEFAULT_RETENTION, CloudEvents, Plain, Topic, Unknown
from reliamq.topics.typed import A, B, C, D, E, Key, TopicOptions

__all__ = ["DEFAULT_TIMEOUT", "Declarations"]

M = TypeVar("M", bound=BaseModel)
P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
Entered: TypeAlias = AbstractAsyncContextManager[T] | AbstractContextManager[T]
Provided: TypeAlias = T | Entered[T] | Callable[[], T | Awaitable[T] | Entered[T]]

DEFAULT_TIMEOUT = timedelta(seconds=60)


def _explaining_missing_effects(method: Callable[P, R]) -> Callable[P, R]:
    """Raise a TypeError that lists the choices if `effects` is missing. Type checkers still require it."""

    @wraps(method)
    def checked(*arguments: P.args, **options: P.kwargs) -> R:
        if "effects" not in options:
            raise TypeError(
                'handler() needs effects=, which decides how duplicates are prevented: "transaction" if the handler '
                'writes to the database, "lease" if it calls an external system, or "repeatable" if it is idempotent'
            )
        return method(*arguments, **options)

    return checked


class Declarations(ABC):
    """Takes the topics, handlers, schedules, provided values and middleware of a `reliamq.Reliamq`."""

    def __init__(self, stores: OwnStores) -> None:
        self._stores, self._registry = stores, Registry()

    @abstractmethod
    def _bind(self, topic: Topic[Any]) -> None:
        """Let a topic publish through this application."""

    def _adapted(self, function: Callable[..., Any], effects: Effects) -> Callable[..., Any]:
        """Return what workers call in place of a user's function.  The application of a framework may wrap it."""
        return function

    @property
    def topics(self) -> Mapping[str, Topic[Any]]:
        """The application's topics by name."""
        return self._registry.topics

    @property
    def handlers(self) -> Sequence[Handler]:
        """The application's handlers."""
        return self._registry.all_handlers()

    @property
    def schedules(self) -> Mapping[str, Schedule]:
        """The application's schedules by the names of their topics."""
        return self._registry.schedules

    @property
    def provided(self) -> Sequence[type]:
        """The types for which `provide` has given a value."""
        return list(self._registry.providers)

    # The overloads are for type checkers; see reliamq.topics.typed
    # fmt: off
    @overload
    def topic(self, name: str, a: type[A], b: type[B], /, *,
              key: Key[A | B] | None = None, **rest: Unpack[TopicOptions]) -> Topic[A | B]: ...
    @overload
    def topic(self, name: str, a: type[A], b: type[B], c: type[C], /, *,
              key: Key[A | B | C] | None = None, **rest: Unpack[TopicOptions]) -> Topic[A | B | C]: ...
    @overload
    def topic(self, name: str, a: type[A], b: type[B], c: type[C], d: type[D], /, *,
              key: Key[A | B | C | D] | None = None, **rest: Unpack[TopicOptions]) -> Topic[A | B | C | D]: ...
    @overload
    def topic(self, name: str, a: type[A], b: type[B], c: type[C], d: type[D], e: type[E], /, *,
              key: Key[A | B | C | D | E] | None = None, **rest: Unpack[TopicOptions]) -> Topic[A | B | C | D | E]: ...
    @overload
    def topic(self, name: str, *models: type[M],
              key: Key[M] | None = None, **rest: Unpack[TopicOptions]) -> Topic[M]: ...
    # fmt: on

    def topic(
        self,
        name: str,
        *models: type[Any],
        key: Key[Any] | None = None,
        groups: Sequence[str | GroupSpec] = (),
        durability: Durability | str | None = None,
        retention: timedelta = DEFAULT_RETENTION,
        max_message_bytes: int = DEFAULT_MAX_MESSAGE_BYTES,
        foreign: CloudEvents | Plain | None = None,
        unknown: Unknown = "wait",
        broker: str | None = None,
        sensitive: bool = False,
    ) -> Topic[Any]:
        """Make a topic of this application.  The parameters are those of `reliamq.topics.Topic`."""
        topic = Topic(
            name,
            *models,
            key=key,
            groups=groups,
            durability=durability,
            retention=retention,
            max_message_bytes=max_message_bytes,
            source=None,
            foreign=foreign,
            unknown=unknown,
            broker=broker,
            sensitive=sensitive,
        )
        self.include(topic)
        return topic

    def include(self, *topics: Topic[Any]) -> None:
        """Add topics that were made with `Topic(...)`, in modules that do not import the application."""
        self._registry.include(*topics)
        for topic in topics:
            self._bind(topic)

    @_explaining_missing_effects
    def handler(
        self,
        topic: Topic[Any],
        *,
        group: str,
        effects: Effects,
        concurrency: int = 16,
        timeout: timedelta = DEFAULT_TIMEOUT,
        retry: Backoff | None = None,
        batch: Batch | None = None,
        outage: Outage | None = None,
        rate: Rate | None = None,
    ) -> Callable[[Callable[P, R]], Callable[P, R]]:
        """Register the decorated function, unchanged, as the handler of one kind of message for a group.

        group: the named subscriber.  Each group gets every message, and its workers share them.
        effects: where the handler's effects are, which decides how reliamq keeps them from happening twice (I1–I3):
            `"transaction"`: in the database; they commit together with the processed id.
            `"lease"`: outside the database; a lease keeps other workers away, a fencing token shows which is newest.
            `"repeatable"`: anywhere; running the handler twice is harmless.
        concurrency: how many messages one process handles at once.  Messages of one key are handled one by one (C3).
            If the group has several handlers for the topic, the largest number counts for all of them together.
            Fewer run while all 15 connections to the database (SQLite: 1) or all 64 threads are in use.
        timeout: how long the function may take (C7).  A plain `def` runs in a thread, which cannot be stopped: it
            may run on beside the next message of its key, and with `"repeatable"` beside the next attempt too.
        retry: when a failed message is tried again, and when it is given up (C6); None means `Backoff()`.
        batch: how many messages a function gets that takes a list of models; None means `Batch()`.  A function
            that takes one model, with `"transaction"`, is called for so many messages before one commit.
        outage: which errors mean that another system is down, so that the handler pauses; None: no error does.
        rate: how often the function may be called, by all workers together; None: as often as messages come.
        Raises HandlerSignatureError if the function cannot be a handler, for example because a parameter cannot be
        filled, ConfigurationError if an option is wrong, and DuplicateHandler if the group has such a handler already.
        """
        self.include(topic)

        def register(function: Callable[P, R]) -> Callable[P, R]:
            handler = self._read(
                self._adapted(function, effects),
                topic=topic,
                group=group,
                effects=effects,
                concurrency=concurrency,
                timeout=timeout,
                retry=Backoff() if retry is None else retry,
                batch=batch,
                outage=outage,
                rate=rate,
            )
            self._registry.add(handler)
            return function

        return register

    def every(
        self,
        expression: str,
        *,
        zone: str | ZoneInfo = "UTC",
        missed: Missed = "latest",
        name: str | None = None,
        effects: Effects | None = None,
        timeout: timedelta = DEFAULT_TIMEOUT,
        retry: Backoff | None = None,
        broker: str | None = None,
    ) -> Callable[[Callable[P, R]], Callable[P, R]]:
        """Run the decorated function, unchanged, at the times of a cron expression, in one of the workers.

        Each run is a message that goes through the outbox, so a relay must run.  The function may take the
        `reliamq.ScheduledRun`, and whatever else a handler may take.
        expression: minute, hour, day, month and weekday, such as `"0 3 * * *"`; a sixth field in front is the second.
        zone: the time zone of the expression, such as `"Europe/Berlin"`.  The clock is the database's (O8).
        missed: which of the runs are made up for that were due during a slow run, or while no worker ran:
            the `"latest"`, `"all"`, or with `"skip"` none that is more than a minute late.
        name: the topic and the group are called `schedule.NAME`; None: the function's name.
        effects: None means `"transaction"` if the function takes a session, and otherwise `"lease"`.
        timeout, retry: as in `handler`.  broker: as in `topic`.
        Raises ConfigurationError if an option is wrong or the name is taken, and HandlerSignatureError.
        """
        times = Times(expression, zone)

        def register(function: Callable[P, R]) -> Callable[P, R]:
            label_of(function)  # it refuses whatever is no function, and has no name
            schedule = Schedule(function.__name__ if name is None else name, times, missed, broker)
            topic, chosen = schedule.topic, effects_for(function) if effects is None else effects
            if topic.name in self.topics:
                raise ConfigurationError(f"there is a topic '{topic.name}' already; give the schedule another name=…")
            called = taking_the_run(self._adapted(function, chosen), schedule)
            backoff = Backoff() if retry is None else retry
            handler = self._read(
                called, topic=topic, group=topic.name, effects=chosen, concurrency=1, timeout=timeout, retry=backoff
            )
            self.include(topic)
            self._registry.add(handler)
            self._registry.schedules[topic.name] = schedule
            return function

        return register

    def _read(self, function: Callable[..., Any], **options: Any) -> Handler:
        """Make a handler of this application.  options: those of `reliamq.handlers.Handler.read`."""
        kind, of_message = (Handler, ()) if self._stores.tenants is None else (TenantHandler, (Tenant,))
        provided, has_session = (*self._registry.providers, *of_message), self._stores.transactions is None
        return kind.read(function, provided=provided, has_session=has_session, **options)

    def provide(self, kind: type[T], value: Provided[T], *, replace: bool = False) -> None:
        """Give `value` to each handler parameter of type `kind`.  Call this before you register such handlers.

        value: an object of that type, or a function, async or not, that makes one when a worker starts.  It may also be
            an (async) context manager: a worker enters it at its start, to get the object, and leaves it at its end.
        replace: whether the value takes the place of an earlier one, for workers that start from now on.
        Raises ConfigurationError if the type is provided twice without `replace`.
        """
        self._registry.provide(kind, value, replace=replace)

    def middleware(self, middleware: Middleware) -> Middleware:
        """Run `async def middleware(delivery, call_next)` around every attempt to handle a message.

        It must await `call_next()` once, to run the next middleware or the handler.  The first one is the outermost.
        """
        self._registry.add_middleware(middleware)
        return middleware
