"""The part of an application that users call while their modules are imported.  It reads no setting."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from datetime import timedelta
from typing import Any, ParamSpec, TypeAlias, TypeVar

from pydantic import BaseModel

from reliamq.app.guards import OwnStores
from reliamq.app.registry import Registry
from reliamq.app.tenants.current import TenantHandler
from reliamq.consuming import Middleware
from reliamq.handlers import Backoff, Batch, Effects, Handler, Outage, Rate
from reliamq.settings import Tenant
from reliamq.spi import Durability, GroupSpec
from reliamq.topics import DEFAULT_MAX_MESSAGE_BYTES, DEFAULT_RETENTION, CloudEvents, Plain, Topic, Unknown

__all__ = ["DEFAULT_TIMEOUT", "Declarations"]

M = TypeVar("M", bound=BaseModel)
P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
Entered: TypeAlias = AbstractAsyncContextManager[T] | AbstractContextManager[T]
Provided: TypeAlias = T | Entered[T] | Callable[[], T | Awaitable[T] | Entered[T]]

DEFAULT_TIMEOUT = timedelta(seconds=60)


class Declarations(ABC):
    """Takes the topics, handlers, provided values and middleware of a :class:`reliamq.Reliamq`."""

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

    def topic(
        self,
        name: str,
        *models: type[M],
        key: Callable[[M], str | bytes | None] | None = None,
        groups: Sequence[str | GroupSpec] = (),
        durability: Durability | str | None = None,
        retention: timedelta = DEFAULT_RETENTION,
        max_message_bytes: int = DEFAULT_MAX_MESSAGE_BYTES,
        foreign: CloudEvents | Plain | None = None,
        unknown: Unknown = "wait",
        broker: str | None = None,
    ) -> Topic[M]:
        """Make a topic of this application.  The parameters are those of :class:`reliamq.topics.Topic`."""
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
        )
        self.include(topic)
        return topic

    def include(self, *topics: Topic[Any]) -> None:
        """Add topics that were made with ``Topic(...)``, in modules that do not import the application."""
        self._registry.include(*topics)
        for topic in topics:
            self._bind(topic)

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
            ``"transaction"``: in the database; they commit together with the processed id.
            ``"lease"``: outside the database; a lease keeps other workers away, a fencing token shows which is newest.
            ``"repeatable"``: anywhere; running the handler twice is harmless.
        concurrency: how many messages one process handles at once.  Messages of one key are handled one by one (C3).
            If the group has several handlers for the topic, the largest number counts for all of them together.
            Fewer run while all 15 connections to the database (SQLite: 1) or all 64 threads are in use.
        timeout: how long the function may take (C7).  A plain ``def`` runs in a thread, which cannot be stopped: it
            may run on beside the next message of its key, and with ``"repeatable"`` beside the next attempt too.
        retry: when a failed message is tried again, and when it is given up (C6); None means ``Backoff()``.
        batch: how many messages a function gets that takes a list of models; None means ``Batch()``.
        outage: which errors mean that another system is down, so that the group pauses; None: no error does.
        rate: how often the function may be called, by all workers together; None: as often as messages come.
        Raises HandlerSignatureError if the function cannot be a handler, for example because a parameter cannot be
        filled, ConfigurationError if an option is wrong, and DuplicateHandler if the group has such a handler already.
        """
        self.include(topic)
        kind, of_message = (Handler, ()) if self._stores.tenants is None else (TenantHandler, (Tenant,))

        def register(function: Callable[P, R]) -> Callable[P, R]:
            handler = kind.read(
                self._adapted(function, effects),
                topic=topic,
                group=group,
                effects=effects,
                concurrency=concurrency,
                timeout=timeout,
                retry=Backoff() if retry is None else retry,
                provided=(*self._registry.providers, *of_message),
                has_session=self._stores.transactions is None,
                batch=batch,
                outage=outage,
                rate=rate,
            )
            self._registry.add(handler)
            return function

        return register

    def provide(self, kind: type[T], value: Provided[T], *, replace: bool = False) -> None:
        """Give ``value`` to each handler parameter of type ``kind``.  Call this before you register such handlers.

        value: an object of that type, or a function, async or not, that makes one when a worker starts.  It may also be
            an (async) context manager: a worker enters it at its start, to get the object, and leaves it at its end.
        replace: whether the value takes the place of an earlier one, for workers that start from now on.
        Raises ConfigurationError if the type is provided twice without ``replace``.
        """
        self._registry.provide(kind, value, replace=replace)

    def middleware(self, middleware: Middleware) -> Middleware:
        """Run ``async def middleware(delivery, call_next)`` around every attempt to handle a message.

        It must await ``call_next()`` once, to run the next middleware or the handler.  The first one is the outermost.
        """
        self._registry.add_middleware(middleware)
        return middleware
