"""Wraps a handler in a function that calls its dependencies, and whose signature reliamq can fill by types."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, nullcontext
from functools import wraps
from typing import Any

from fastapi import FastAPI
from fastapi.concurrency import contextmanager_in_threadpool, run_in_threadpool
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from starlette.datastructures import State

from reliamq.fastapi.dependencies import publisher_of, session_of, state_of, sync_session_of
from reliamq.fastapi.steps import GIVEN, Call, Step, Steps
from reliamq.handlers.functions import check_runs, label_of
from reliamq.spi import ConfigurationError
from reliamq.tenancy.context import CURRENT
from reliamq.web import Publisher

__all__ = ["injected"]

# The parameters that the wrapper has for the dependencies.  Errors about the signature show their names
STATE, SESSION = "state_for_dependencies", "session_for_dependencies"
SESSIONS: Mapping[Call, type] = {session_of: AsyncSession, sync_session_of: Session}


def injected(handler: Call, api: FastAPI) -> Call:
    """See `reliamq.fastapi.Attachment.inject`."""
    check_runs(label_of(handler), handler)
    usual = Steps(handler, {})

    def begin(given: dict[str, Any]) -> _Attempt:
        return _Attempt(Steps(handler, api.dependency_overrides) if api.dependency_overrides else usual, given)

    async def in_task(**given: Any) -> Any:
        return await begin(given).run(handler)

    def in_thread(**given: Any) -> Any:
        return begin(given).run_plainly(handler)

    return _with_signature(wraps(handler)(in_task if inspect.iscoroutinefunction(handler) else in_thread), usual)


def _with_signature(wrapper: Any, steps: Steps) -> Call:
    sessions = [kind for call, kind in SESSIONS.items() if steps.needs(call)]
    if len(sessions) > 1:
        raise ConfigurationError(f"handler {label_of(wrapper)} needs both Session and SyncSession; take one kind")
    added = {STATE: State, SESSION: sessions[0]} if sessions else {STATE: State}
    by_name = inspect.Parameter.KEYWORD_ONLY
    parameters = [*steps.others, *(inspect.Parameter(name, by_name, annotation=kind) for name, kind in added.items())]
    wrapper.__signature__ = inspect.Signature(sorted(parameters, key=lambda one: one.kind))  # `**options` stays last
    wrapper.__annotations__ = {one.name: one.annotation for one in parameters if one.annotation is not one.empty}
    result: Call = wrapper
    return result


class _Attempt:
    """Calls the dependencies of a handler once, and then the handler.  given: what the worker has for the wrapper."""

    def __init__(self, steps: Steps, given: dict[str, Any]) -> None:
        self._steps, self._given, self._values = steps, given, list[Any]()

    async def run(self, handler: Call) -> Any:
        async with AsyncExitStack() as stack:
            for step in self._steps.calls:
                value = self._known(step.call) if step.call in GIVEN else await self._call(step, stack)
                self._values.append(value)
            return await handler(**self._of_handler())

    def run_plainly(self, handler: Call) -> Any:
        with ExitStack() as stack:
            for step in self._steps.calls:
                self._values.append(self._known(step.call) if step.call in GIVEN else self._call_plainly(step, stack))
            return handler(**self._of_handler())

    async def _call(self, step: Step, stack: AsyncExitStack) -> Any:
        arguments = self._filled(step.arguments)
        permit = nullcontext() if step.limit is None else step.limit.hold()
        if not step.yields:
            async with permit:
                return await (step.call(**arguments) if step.is_async else run_in_threadpool(step.call, **arguments))

        await stack.enter_async_context(permit)
        block = _block_of(step.call(**arguments))
        block = block if step.is_async else contextmanager_in_threadpool(block)

        async def leave(*error: Any) -> None:
            await block.__aexit__(*error)  # its answer is ignored: a hidden exception would acknowledge the message

        value = await block.__aenter__()
        stack.push_async_exit(leave)
        return value

    def _call_plainly(self, step: Step, stack: ExitStack) -> Any:
        arguments = self._filled(step.arguments)
        permit = nullcontext() if step.limit is None else step.limit.hold_in_thread()
        if not step.yields:
            with permit:
                return step.call(**arguments)

        stack.enter_context(permit)
        block = _block_of(step.call(**arguments))

        def leave(*error: Any) -> None:
            block.__exit__(*error)  # as above

        value = block.__enter__()
        stack.push(leave)
        return value

    def _known(self, call: Callable[..., Any]) -> Any:
        if call is state_of:
            return self._given[STATE]
        if call is publisher_of:
            return Publisher(None if (site := CURRENT.get()) is None else site.tenant.name)
        for value in self._given.values():
            if isinstance(value, SESSIONS[call]):
                return value
        raise ConfigurationError("an override of a dependency needs the session; give the handler a parameter for it")

    def _filled(self, arguments: Mapping[str, int]) -> dict[str, Any]:
        return {name: self._values[number] for name, number in arguments.items()}

    def _of_handler(self) -> dict[str, Any]:
        own = {name: value for name, value in self._given.items() if name not in (STATE, SESSION)}
        return own | self._filled(self._steps.arguments)


def _block_of(made: Any) -> Any:
    """Return a context manager for a generator.  A dependency under `@contextmanager` has made one already."""
    if inspect.isasyncgen(made):
        return asynccontextmanager(lambda: made)()
    return contextmanager(lambda: made)() if inspect.isgenerator(made) else made
