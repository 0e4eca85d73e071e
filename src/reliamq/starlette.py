"""reliamq in a Starlette application: its lifespan, and transactions that commit before the response is sent."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import wraps
from typing import Any

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq.app import Reliamq
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need
from reliamq.web.extras import needing_extra
from reliamq.web.requests import Requests, TenantOf
from reliamq.web.serving import Serving, Where

with needing_extra("starlette"):
    from starlette.applications import Starlette
    from starlette.concurrency import run_in_threadpool
    from starlette.datastructures import State
    from starlette.requests import HTTPConnection, Request
    from starlette.responses import Response

__all__ = ["attach", "transactional"]

Endpoint = Callable[[Request, AsyncSession], Awaitable[Response]] | Callable[[Request, Session], Response]
ATTACHED = "_starlette_lifespans"
"""The attribute of a Reliamq that lists the lifespans of all web applications to which it is attached."""


def attach(
    api: Starlette, app: Reliamq, *, worker: Where | None = None, relay: Where = "here", tenant: TenantOf | None = None
) -> None:
    """Open `app` in the lifespan of `api`, around the lifespan that `api` has now.

    Handlers that are registered after this call may take a `starlette.datastructures.State`, which has what the
    lifespan yields.  A worker in another process runs that lifespan itself.
    worker: whether the handlers run in this process.  None: they do not, and the start logs a warning about it.
    relay: whether the relay does.  Without a database there is none.
    tenant: a function, async or not, that takes a request and returns the name of its tenant.
    Raises ConfigurationError that names the wrong argument.
    """
    need(isinstance(api, Starlette), "attach: api", "an application of Starlette or FastAPI", api)
    if hasattr(api.state, "reliamq"):
        raise ConfigurationError("attach: the web application has an application of reliamq already")
    lifespan = _Lifespan(api, app, Serving(app, worker, relay))
    api.state.reliamq = Requests(app, tenant)
    api.router.lifespan_context = lifespan.of_server


def transactional(endpoint: Endpoint) -> Callable[[Request], Awaitable[Response]]:
    """Call `endpoint(request, session)` in a transaction that commits before the response is sent.

    An `async def` gets an `AsyncSession`, and a plain `def` a `Session`.  Any exception rolls back, also an
    `HTTPException`.  A response that is returned commits, whatever its status is.  A commit that fails is a 500.
    """
    call: Callable[[Request, Any], Any] = endpoint

    @wraps(endpoint)
    async def in_transaction(request: Request) -> Any:
        if inspect.iscoroutinefunction(call):
            async with requests_of(request).transaction(request) as session:
                return await call(request, session)
        async with requests_of(request).sync_transaction(request) as plain:
            return await run_in_threadpool(call, request, plain)

    return in_transaction


def requests_of(request: HTTPConnection) -> Requests:
    """Return what `attach` has left in the web application that serves a request."""
    requests: Requests | None = getattr(request.app.state, "reliamq", None)
    if requests is None:
        raise ConfigurationError("reliamq is not attached; call attach(api, app), for each mounted application too")
    return requests


class _Lifespan:
    """Wraps the user's lifespan, and shares its state with the handlers."""

    def __init__(self, api: Starlette, app: Reliamq, serving: Serving) -> None:
        self._api, self._serving, self._own = api, serving, api.router.lifespan_context
        self._state: State | None = None  # it is set while a server runs the lifespan
        self._attached: list[_Lifespan] = vars(app).setdefault(ATTACHED, [])
        self._attached.append(self)
        serving.provide_state(State, self._of_worker)

    @asynccontextmanager
    async def of_server(self, api: Any) -> AsyncIterator[Any]:
        async with self._serving.opened(), self._own(api) as values:
            self._state = _state_of(values)
            try:
                async with self._serving.working():
                    yield values
            finally:
                self._state = None

    @asynccontextmanager
    async def _of_worker(self) -> AsyncIterator[State]:
        for lifespan in reversed(self._attached):
            if lifespan._state is not None:
                yield lifespan._state
                return

        # A server never runs the lifespan of a mounted application, so a worker does not either
        root = next((lifespan for lifespan in reversed(self._attached) if not lifespan._is_mounted()), self)
        async with root._own(root._api) as values:
            yield _state_of(values)

    def _is_mounted(self) -> bool:
        return any(_mounts(other._api.routes, self._api) for other in self._attached)


def _mounts(routes: Sequence[object], api: Starlette) -> bool:
    """Return whether `api` is mounted in these routes, at any depth."""
    nested = [getattr(route, "routes", ()) for route in routes]
    return any(below is api.routes or _mounts(below, api) for below in nested)


def _state_of(values: Mapping[str, Any] | None) -> State:
    return State(dict(values or {}))
