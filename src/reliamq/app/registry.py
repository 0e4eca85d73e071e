"""Keeps what users declare before an application runs: topics, handlers, schedules, middleware and provided values.

A declaration that contradicts an earlier one raises an error at once.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, asynccontextmanager
from typing import Any

from reliamq.consuming import Middleware
from reliamq.handlers import Handler
from reliamq.schedules import Schedule
from reliamq.spi import ConfigurationError, DuplicateHandler, GroupSpec
from reliamq.spi.arguments import need
from reliamq.topics import Topic

__all__ = ["GroupKey", "Registry"]

GroupKey = tuple[str, str]  # topic, group


class Registry:
    """Keeps what users declare for an application."""

    def __init__(self) -> None:
        self.topics: dict[str, Topic[Any]] = {}
        self.handlers: dict[GroupKey, list[Handler]] = {}
        self.middleware: list[Middleware] = []  # the outermost first
        self.providers: dict[type, object] = {}
        self.schedules: dict[str, Schedule] = {}  # by the names of their topics

    def include(self, *topics: Topic[Any]) -> None:
        """Add topics.  Raises ConfigurationError if two different topics have the same name."""
        for topic in topics:
            need(isinstance(topic, Topic), "topic", "a Topic, as app.topic(…) or Topic(…) makes one", topic)
            if self.topics.setdefault(topic.name, topic) is not topic:
                raise ConfigurationError(f"there are two topics named '{topic.name}'")

    def groups_of(self, topic: str) -> Sequence[GroupSpec]:
        """Return the groups that have handlers for a topic."""
        return [GroupSpec(group) for name, group in self.handlers if name == topic]

    def add(self, handler: Handler) -> None:
        """Add a handler.  Raises DuplicateHandler if its group already has a handler for the same kind of message."""
        neighbours = self.handlers.setdefault((handler.topic.name, handler.group), [])
        for other in neighbours:
            if other.message_type == handler.message_type:
                raise DuplicateHandler(
                    handler.topic.name, handler.group, handler.message_type, other.name, handler.name
                )
        neighbours.append(handler)

    def concurrency(self, key: GroupKey) -> int:
        """Return the largest `concurrency` of a group's handlers for a topic.  key: the names of topic and group."""
        return max(handler.concurrency for handler in self.handlers[key])

    def all_handlers(self) -> Sequence[Handler]:
        return [handler for handlers in self.handlers.values() for handler in handlers]

    def add_middleware(self, middleware: Middleware) -> None:
        """Add a middleware.  Raises ConfigurationError if it is no `async def` with two parameters."""
        call = middleware if inspect.isroutine(middleware) else getattr(middleware, "__call__", None)  # noqa: B004
        is_async = inspect.iscoroutinefunction(middleware) or inspect.iscoroutinefunction(call)
        need(is_async, "middleware", "an async def with the parameters (delivery, call_next)", middleware)
        try:
            inspect.signature(middleware).bind(None, None)
        except TypeError as error:
            name = getattr(middleware, "__qualname__", repr(middleware))
            raise ConfigurationError(f"middleware {name} must take two arguments, (delivery, call_next)") from error
        self.middleware.append(middleware)

    def provide(self, kind: type, value: object, *, replace: bool = False) -> None:
        """Remember the value for handler parameters of this type, or the function or context manager that makes it."""
        need(isinstance(kind, type), "provide: the type of the parameter", "a class", kind)
        if kind in self.providers and not replace:
            raise ConfigurationError(f"{kind.__name__} is provided twice; say replace=True if that is meant")
        makes = callable(value) or isinstance(value, AbstractAsyncContextManager | AbstractContextManager)
        wanted = f"a {kind.__name__}, a function that makes one, or a context manager"
        need(isinstance(value, kind) or makes, f"provide: the value for {kind.__name__}", wanted, value)
        self.providers[kind] = value

    @asynccontextmanager
    async def open_providers(self) -> AsyncIterator[Mapping[type, object]]:
        """Make the values that users have provided for handler parameters, and yield them by type."""
        async with AsyncExitStack() as stack:
            yield {kind: await _made(value, kind, stack) for kind, value in self.providers.items()}


async def _made(value: object, kind: type, stack: AsyncExitStack) -> object:
    made = value
    # What @contextmanager gives can be called too, as a decorator.
    if callable(value) and not isinstance(value, (kind, AbstractAsyncContextManager, AbstractContextManager)):
        made = value()
    if isinstance(made, kind):
        return made
    if inspect.isawaitable(made):
        made = await made
    elif isinstance(made, AbstractAsyncContextManager):
        made = await stack.enter_async_context(made)
    elif isinstance(made, AbstractContextManager):
        made = stack.enter_context(made)
    need(isinstance(made, kind), f"what is provided for {kind.__name__}", f"a {kind.__name__}", made)
    return made
