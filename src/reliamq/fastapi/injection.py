"""Wraps a handler in a function that resolves its dependencies, and whose own parameters reliamq fills by type."""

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

from reliamq.fastapi.dependencies import GET_CONNECTION, get_publisher, get_session, get_state, get_sync_session
from reliamq.fastapi.plan import WORKER_PROVIDED, Call, DependencyPlan, Step
from reliamq.handlers.connections import connection_classes
from reliamq.handlers.functions import check_runs, label_of
from reliamq.spi import ConfigurationError
from reliamq.tenancy.context import CURRENT
from reliamq.web import Publisher

__all__ = ["inject_dependencies"]

# Parameters that the wrapper adds on behalf of the dependencies. Their names appear in signature errors
STATE_PARAMETER = "state_for_dependencies"
SESSION_PARAMETER = "session_for_dependencies"


def _session_types() -> Mapping[Call, type]:
    """Return the class of the session or native connection that each dependency provides."""
    connections = {GET_CONNECTION[name]: kind for kind, name in connection_classes().items()}
    return {get_session: AsyncSession, get_sync_session: Session, **connections}


def inject_dependencies(handler: Call, api: FastAPI) -> Call:
    """See `reliamq.fastapi.Attachment.inject`."""
    check_runs(label_of(handler), handler)
    default_plan = DependencyPlan(handler, {})

    def new_attempt(provided: dict[str, Any]) -> _Attempt:
        plan = DependencyPlan(handler, api.dependency_overrides) if api.dependency_overrides else default_plan
        return _Attempt(plan, provided)

    async def async_wrapper(**provided: Any) -> Any:
        return await new_attempt(provided).run(handler)

    def sync_wrapper(**provided: Any) -> Any:
        return new_attempt(provided).run_sync(handler)

    wrapper = async_wrapper if inspect.iscoroutinefunction(handler) else sync_wrapper
    return _set_signature(wraps(handler)(wrapper), default_plan)


def _set_signature(wrapper: Any, plan: DependencyPlan) -> Call:
    """Replace the `Depends` parameters in the wrapper's signature with the values that the dependencies need."""
    session_types = [session_type for call, session_type in _session_types().items() if plan.uses(call)]
    if len(session_types) > 1:
        is_native = session_types != [AsyncSession, Session]
        both = "several types of session or connection" if is_native else "both Session and SyncSession"
        raise ConfigurationError(f"handler {label_of(wrapper)} needs {both}; use only one")

    added: dict[str, type] = {STATE_PARAMETER: State}
    if session_types:
        added[SESSION_PARAMETER] = session_types[0]

    parameters = list(plan.other_parameters)
    for name, annotation in added.items():
        parameters.append(inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, annotation=annotation))

    # Sorting by kind keeps `**kwargs` last
    wrapper.__signature__ = inspect.Signature(sorted(parameters, key=lambda parameter: parameter.kind))
    returned = {name: hint for name, hint in wrapper.__annotations__.items() if name == "return"}  # `call=` needs it
    wrapper.__annotations__ = returned | {
        parameter.name: parameter.annotation for parameter in parameters if parameter.annotation is not parameter.empty
    }
    result: Call = wrapper
    return result


class _Attempt:
    """Resolves the dependencies of a handler for one attempt, and then calls the handler.

    Args:
        plan: The dependencies to resolve.
        provided: The arguments that the worker passed to the wrapper.
    """

    def __init__(self, plan: DependencyPlan, provided: dict[str, Any]) -> None:
        self._plan = plan
        self._provided = provided
        self._values: list[Any] = []  # one for each completed step

    async def run(self, handler: Call) -> Any:
        async with AsyncExitStack() as stack:
            for step in self._plan.steps:
                if step.call in WORKER_PROVIDED:
                    self._values.append(self._provided_value(step.call))
                else:
                    self._values.append(await self._resolve(step, stack))

            return await handler(**self._handler_arguments())

    def run_sync(self, handler: Call) -> Any:
        with ExitStack() as stack:
            for step in self._plan.steps:
                if step.call in WORKER_PROVIDED:
                    self._values.append(self._provided_value(step.call))
                else:
                    self._values.append(self._resolve_sync(step, stack))

            return handler(**self._handler_arguments())

    async def _resolve(self, step: Step, stack: AsyncExitStack) -> Any:
        arguments = self._resolved_arguments(step.arguments)
        permit = nullcontext() if step.limit is None else step.limit.hold()
        if not step.yields:
            async with permit:
                return await (step.call(**arguments) if step.is_async else run_in_threadpool(step.call, **arguments))

        await stack.enter_async_context(permit)
        manager = _as_context_manager(step.call(**arguments))
        if not step.is_async:
            manager = contextmanager_in_threadpool(manager)

        async def exit_without_suppressing(*exc_info: Any) -> None:
            # The result is ignored, because a suppressed exception would acknowledge the message
            await manager.__aexit__(*exc_info)

        value = await manager.__aenter__()
        stack.push_async_exit(exit_without_suppressing)
        return value

    def _resolve_sync(self, step: Step, stack: ExitStack) -> Any:
        arguments = self._resolved_arguments(step.arguments)
        permit = nullcontext() if step.limit is None else step.limit.hold_in_thread()
        if not step.yields:
            with permit:
                return step.call(**arguments)

        stack.enter_context(permit)
        manager = _as_context_manager(step.call(**arguments))

        def exit_without_suppressing(*exc_info: Any) -> None:
            manager.__exit__(*exc_info)

        value = manager.__enter__()
        stack.push(exit_without_suppressing)
        return value

    def _provided_value(self, call: Callable[..., Any]) -> Any:
        if call is get_state:
            return self._provided[STATE_PARAMETER]

        if call is get_publisher:
            tenant_db = CURRENT.get()
            return Publisher(None if tenant_db is None else tenant_db.tenant.name)

        session_type = _session_types()[call]
        for value in self._provided.values():
            if isinstance(value, session_type):
                return value
        raise ConfigurationError("a dependency override needs the session; add a session parameter to the handler")

    def _resolved_arguments(self, arguments: Mapping[str, int]) -> dict[str, Any]:
        return {name: self._values[index] for name, index in arguments.items()}

    def _handler_arguments(self) -> dict[str, Any]:
        passed_through = {
            name: value for name, value in self._provided.items() if name not in (STATE_PARAMETER, SESSION_PARAMETER)
        }
        return passed_through | self._resolved_arguments(self._plan.arguments)


def _as_context_manager(result: Any) -> Any:
    """Wrap a generator in a context manager. A dependency decorated with `@contextmanager` already returns one."""
    if inspect.isasyncgen(result):
        return asynccontextmanager(lambda: result)()
    if inspect.isgenerator(result):
        return contextmanager(lambda: result)()
    return result
