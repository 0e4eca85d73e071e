"""The registry of an application's topics, handlers, schedules, middleware and provided values.

A declaration that conflicts with an earlier one raises an error immediately.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta
from typing import Any

from reliamq.app.deferred_writes import DeferredWrites
from reliamq.app.provider_lifetimes import check_lifetimes
from reliamq.app.providers import check_provided
from reliamq.handlers import Handler
from reliamq.handlers.factories import Factories, Factory, factory_of
from reliamq.handlers.handler import models_of, session_class_of, with_factories, with_topic
from reliamq.handlers.sessions import session_base
from reliamq.runtime.signatures import signature_of
from reliamq.schedules import Schedule
from reliamq.spi import ConfigurationError, DuplicateHandler, GroupSpec
from reliamq.spi.arguments import need
from reliamq.telemetry.redaction import Redact
from reliamq.topics import Topic
from reliamq.topics.groups import GroupKey
lazy from reliamq.consuming import Middleware
lazy from reliamq.consuming.dead_letter_hooks import DeadLetterHook

__all__ = ["Registry"]


class Registry:
    """Everything that the user has declared on an application."""

    def __init__(self) -> None:
        self.topics: dict[str, Topic[Any]] = {}
        self.handlers: dict[GroupKey, list[Handler]] = {}
        self.middleware: list[Middleware] = []  # outermost first
        self.providers: dict[type, object] = {}
        self.schedules: dict[str, Schedule] = {}  # by topic name; the test harness reads them here
        self.dead_letter_hooks: list[DeadLetterHook] = []
        self.redactors: list[Redact] = []
        self.retry_period = timedelta(0)  # the longest of any handler whose messages are deduplicated

    def include(self, *topics: Topic[Any]) -> None:
        """Add topics. Raises ConfigurationError if two different topics have the same name."""
        for topic in topics:
            need(isinstance(topic, Topic), "topic", "a Topic, created with app.topic(…) or Topic(…)", topic)
            if self.topics.setdefault(topic.name, topic) is not topic:
                raise ConfigurationError(f"there are two topics named '{topic.name}'")

    def replace_topic(self, old: str, topic: Topic[Any]) -> None:
        """Move the handlers of a topic to another one that is included, and remove the old topic."""
        for group in self.groups_of(old):
            self.handlers[topic.name, group.name] = [
                with_topic(handler, topic, list(self.providers), self.factories)
                for handler in self.handlers.pop((old, group.name))
            ]
        del self.topics[old]

    def groups_of(self, topic: str) -> Sequence[GroupSpec]:
        """Return the groups that have handlers for a topic."""
        return [GroupSpec(group) for name, group in self.handlers if name == topic]

    def add(self, handler: Handler) -> None:
        """Add a handler for each of its types. Raises DuplicateHandler if its group already handles one of them."""
        members = [dataclasses.replace(handler, model=model) for model in models_of(handler)]
        group_handlers = self.handlers.setdefault((handler.topic.name, handler.group), [])
        for other in group_handlers:
            if any(member.message_type == other.message_type for member in members):
                raise DuplicateHandler(handler.topic.name, handler.group, other.message_type, other.name, handler.name)

        group_handlers.extend(members)
        if handler.effects != "repeatable":
            self.retry_period = max(self.retry_period, handler.retry.longest())

    def concurrency(self, key: GroupKey) -> int:
        """Return the largest `concurrency` among the handlers of a topic and group."""
        return max(handler.concurrency for handler in self.handlers[key])

    def all_handlers(self) -> Sequence[Handler]:
        return [handler for handlers in self.handlers.values() for handler in handlers]

    def select(self, groups: Collection[str], topics: Collection[str]) -> Registry:
        """Return a registry with only the handlers of these groups and topics. An empty collection selects all.

        Raises:
            ConfigurationError: One of the names selects no handler.
        """
        _check_names("group", groups, {group for _, group in self.handlers})
        _check_names("topic", topics, {topic for topic, _ in self.handlers})

        selection = copy.copy(self)
        selection.providers = dict(self.providers)  # a later replacement may not fit these handlers
        selection.handlers = {
            (topic, group): handlers
            for (topic, group), handlers in self.handlers.items()
            if (not groups or group in groups) and (not topics or topic in topics)
        }

        if idle := sorted(set(groups) - {group for _, group in selection.handlers}):
            raise ConfigurationError(f"group '{idle[0]}' has no handler for the selected topics: {', '.join(topics)}")
        if idle := sorted(set(topics) - {topic for topic, _ in selection.handlers}):
            raise ConfigurationError(f"topic '{idle[0]}' has no handler in the selected groups: {', '.join(groups)}")
        return selection

    def add_middleware(self, middleware: Middleware) -> None:
        """Add a middleware. Raises ConfigurationError unless it is an `async def` with two parameters."""
        call = middleware if inspect.isroutine(middleware) else getattr(middleware, "__call__", None)  # noqa: B004
        is_async = inspect.iscoroutinefunction(middleware) or inspect.iscoroutinefunction(call)
        need(is_async, "middleware", "an async def with the parameters (delivery, call_next)", middleware)

        try:
            signature_of(middleware).bind(None, None)
        except TypeError as error:
            name = getattr(middleware, "__qualname__", repr(middleware))
            raise ConfigurationError(f"middleware {name} must take two arguments, (delivery, call_next)") from error

        self.middleware.append(middleware)

    def provide(self, kind: type, value: object, *, replace: bool = False) -> None:
        """Register the value for handler parameters of a type, or a factory or context manager that creates it."""
        need(isinstance(kind, type), "provide: the type of the parameter", "a class", kind)
        if kind in self.providers and not replace:
            raise ConfigurationError(f"{kind.__name__} is provided twice; pass replace=True if that is intended")

        check_provided(kind, value)
        if session_base(kind) not in (None, kind) and kind in map(session_class_of, self.all_handlers()):
            raise ConfigurationError(
                f"a handler already gets its transaction's session as {kind.__name__}; provide that class before you "
                "register the handler, or remove this provide"
            )

        factory = factory_of(kind, value)
        if kind in self.providers and (factory is not None or kind in self.factories):
            self._replace_factory(kind, factory)
        self.providers[kind] = factory or value

    @property
    def factories(self) -> Factories:
        """The factories of the provided types that are built for each attempt."""
        return {kind: provider for kind, provider in self.providers.items() if isinstance(provider, Factory)}

    def _replace_factory(self, kind: type, factory: Factory | None) -> None:
        """Read the handlers that depend on a type again. If one of them is refused, nothing changes."""
        factories = {other: entry for other, entry in {**self.factories, kind: factory}.items() if entry is not None}
        self.handlers |= {
            key: [with_factories(handler, kind, list(self.providers), factories) for handler in handlers]
            for key, handlers in self.handlers.items()
        }

    @asynccontextmanager
    async def open_providers(self) -> AsyncIterator[Mapping[type, object]]:
        """Create the provided values, and yield them by type, together with their `DeferredWrites`."""
        handlers = [handler for handlers in self.handlers.values() for handler in handlers]
        writes = DeferredWrites(check_lifetimes(self.providers, handlers))

        async with AsyncExitStack() as stack:
            values = {kind: await writes.open(kind, provider, stack) for kind, provider in self.providers.items()}
            yield {**values, DeferredWrites: writes}


def _check_names(kind: str, names: Collection[str], known: Collection[str]) -> None:
    is_collection = isinstance(names, Collection) and not isinstance(names, str)
    need(is_collection, f"run_worker: {kind}s", "a list of names", names)

    for name in names:
        if name not in known:
            choices = ", ".join(sorted(known)) or "none"
            raise ConfigurationError(
                f"the application has no handler for {kind} {name!r}; {kind}s with handlers: {choices}"
            )
