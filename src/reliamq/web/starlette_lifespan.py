"""Runs reliamq in the lifespan of a Starlette or FastAPI application, and shares the lifespan state with handlers.

The application opens around the lifespan that exists at `attach`. That lifespan can be extended afterwards, as by
FastAPI's `include_router`. It is then wrapped again, and only the outermost wrapper runs the worker and the relay.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any

from starlette.applications import Starlette
from starlette.datastructures import State
from starlette.types import Lifespan, Receive, Scope, Send

from reliamq.app import Internals, Reliamq
from reliamq.web.lifespan import LifespanRunner

__all__ = ["StarletteLifespan"]


_starting: ContextVar[tuple[StarletteLifespan, ...]] = ContextVar("starting lifespans", default=())


class StarletteLifespan:
    """Wraps the lifespan of one web application."""

    def __init__(self, api: Starlette, app: Reliamq, runner: LifespanRunner) -> None:
        self._api = api
        self._runner = runner
        self._wrapped = api.router.lifespan_context
        self._wrapper: object = None
        self._state: State | None = None  # set while a server runs the lifespan
        self._attached: list[StarletteLifespan] = Internals(app).web_lifespans

    def install(self) -> None:
        """Wrap the lifespan now, after each `include_router`, and when a server starts.

        Starlette and FastAPI have no hook for a change of the lifespan, so two methods of this one router are wrapped.
        A middleware cannot do the job: it is bypassed by code that enters `lifespan_context` itself, whose handlers
        would then start without the state of later routers. `add_middleware` also raises after the first ASGI call.
        """
        self._attached.append(self)
        self._runner.provide_state(State, self._state_for_worker)

        router: Any = self._api.router
        router.lifespan_context = partial(self._with_open_app, router.lifespan_context)
        self._wrap()

        serve_lifespan = router.lifespan

        async def wrap_and_serve(scope: Scope, receive: Receive, send: Send) -> None:
            self._wrap()
            await serve_lifespan(scope, receive, send)

        router.lifespan = wrap_and_serve

        # Tests and parent applications enter `lifespan_context` without a server
        if include_router := getattr(router, "include_router", None):

            @wraps(include_router)
            def include_and_wrap(*args: Any, **kwargs: Any) -> None:
                if router.lifespan_context is self._wrapper:  # with many routers, wrappers would nest too deeply
                    router.lifespan_context = self._wrapped
                try:
                    include_router(*args, **kwargs)
                finally:
                    self._wrap()

            router.include_router = include_and_wrap

    def _wrap(self) -> None:
        router = self._api.router
        if router.lifespan_context is not self._wrapper:
            self._wrapped = router.lifespan_context
            router.lifespan_context = partial(self._with_services, self._wrapped)
            self._wrapper = router.lifespan_context

    @asynccontextmanager
    async def _with_open_app(self, lifespan: Lifespan[Any], api: Any) -> AsyncIterator[Any]:
        async with self._runner.open_app(), lifespan(api) as values:
            yield values

    @asynccontextmanager
    async def _with_services(self, lifespan: Lifespan[Any], api: Any) -> AsyncIterator[Any]:
        is_outermost = self not in _starting.get()
        async with self._without_services(lifespan, api) as values:
            if not is_outermost:
                yield values
                return

            self._state = _to_state(values)
            try:
                async with self._runner.run_services():
                    yield values
            finally:
                self._state = None

    @asynccontextmanager
    async def _without_services(self, lifespan: Lifespan[Any], api: Any) -> AsyncIterator[Any]:
        """Run a lifespan, and keep the wrappers inside it from starting the worker and the relay."""
        async with AsyncExitStack() as stack:
            token = _starting.set((*_starting.get(), self))
            try:
                values = await stack.enter_async_context(lifespan(api))
            finally:
                _starting.reset(token)
            yield values

    @asynccontextmanager
    async def _state_for_worker(self) -> AsyncIterator[State]:
        """Yield the state of a lifespan that a server is running. If there is none, run the lifespan here."""
        for lifespan in reversed(self._attached):
            if lifespan._state is not None:
                yield lifespan._state
                return

        # A server never runs the lifespan of a mounted application, so a worker does not either
        root = next((lifespan for lifespan in reversed(self._attached) if not lifespan._is_mounted()), self)
        root._runner.used_by_worker = True
        async with root._without_services(root._api.router.lifespan_context, root._api) as values:
            yield _to_state(values)

    def _is_mounted(self) -> bool:
        return any(_contains_mount(other._api.routes, self._api) for other in self._attached)


def _contains_mount(routes: Sequence[object], api: Starlette) -> bool:
    """Return whether `api` is mounted in these routes, at any depth."""
    nested = [getattr(route, "routes", ()) for route in routes]
    return any(children is api.routes or _contains_mount(children, api) for children in nested)


def _to_state(values: Mapping[str, Any] | None) -> State:
    return State(dict(values or {}))
