"""Keeps a message from being acknowledged while its writes wait for a provider's exit code, which runs at shutdown."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import partial, wraps
from typing import Any

from reliamq.app.providers import open_provided
from reliamq.handlers import Handler
from reliamq.handlers.handler import with_wrapper
from reliamq.spi import ConfigurationError

__all__ = ["DeferredWrites"]


class UncommittedWrite(ConfigurationError):
    """A handler has left a write to the exit code of a provider."""


class DeferredWrites:
    """Opens the providers of one worker, and watches the handlers of those that may defer writes.

    Args:
        problems: The result of `check_lifetimes`.
    """

    def __init__(self, problems: Mapping[type, str]) -> None:
        self._problems = problems
        self._values: dict[type, object] = {}
        self._failed: set[type] = set()

    async def open(self, kind: type, provider: object, stack: AsyncExitStack) -> object:
        """Like `open_provided`. After failed attempts, the exit code gets their error, so that it commits nothing."""
        if kind not in self._problems:
            return await open_provided(kind, provider, stack)

        def abort(error_type: object, *_: object) -> None:
            if error_type is None:
                self._raise_if_failed(kind)

        stack.enter_context(suppress(UncommittedWrite))  # the attempts have reported it
        self._values[kind] = await open_provided(kind, provider, stack)
        stack.push(abort)
        return self._values[kind]

    def watch(self, handler: Handler) -> Handler:
        """Return a handler that fails if it takes such a provider's value, and leaves a write uncommitted."""
        for kind in self._problems:
            handler = with_wrapper(handler, kind, partial(self._wrap, kind))
        return handler

    def _wrap(self, kind: type, function: Callable[..., Any]) -> Callable[..., Any]:
        from reliamq.database.fence.uncommitted import recording_writes, unsaved_objects_in

        @contextmanager
        def checking() -> Iterator[None]:
            # Later attempts fail too, because they could mistake the uncommitted rows for a finished effect
            self._raise_if_failed(kind)
            unsaved = unsaved_objects_in(self._values[kind])
            with recording_writes() as log:
                yield

            if log.has_uncommitted() or unsaved_objects_in(self._values[kind]) - unsaved:
                self._failed.add(kind)
            self._raise_if_failed(kind)

        async def call_async(**arguments: Any) -> Any:
            with checking():
                return await function(**arguments)

        def call_sync(**arguments: Any) -> Any:
            with checking():
                return function(**arguments)

        return wraps(function)(call_async if inspect.iscoroutinefunction(function) else call_sync)

    def _raise_if_failed(self, kind: type) -> None:
        if kind in self._failed:
            raise UncommittedWrite(f"a handler has left a write uncommitted: {self._problems[kind]}")
