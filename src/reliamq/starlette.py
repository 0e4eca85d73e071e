"""Starlette integration: runs reliamq in the lifespan, and commits transactions before the response is sent."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from functools import partial, wraps
from typing import Any, overload

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq.app import Reliamq
from reliamq.handlers.connections import ASYNC_CONNECTIONS, require_connection_name
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need
from reliamq.web.extras import requires_extra
from reliamq.web.lifespan import LifespanRunner, Where
from reliamq.web.requests import RequestResources, TenantOf

with requires_extra("starlette"):
    from starlette.applications import Starlette
    from starlette.concurrency import run_in_threadpool
    from starlette.middleware import Middleware
    from starlette.requests import HTTPConnection, Request
    from starlette.responses import Response
    from starlette.types import ASGIApp

    from reliamq.web.starlette_lifespan import StarletteLifespan

__all__ = ["attach", "transactional"]

Endpoint = Callable[[Request, Any], Awaitable[Response] | Response]
_Wrapped = Callable[[Request], Awaitable[Response]]


def attach(
    api: Starlette, app: Reliamq, *, worker: Where | None = None, relay: Where = "here", tenant: TenantOf | None = None
) -> None:
    """Wrap the current lifespan of `api`, so that `app` opens before it starts and closes after it ends.

    Handlers registered after this call can take a `starlette.datastructures.State` parameter, which holds the lifespan
    state. A worker in a separate process runs the lifespan itself to get that state. The state includes that of
    routers which are included later, and handlers run only while all these lifespans are active.

    Args:
        api: The web application.
        app: The reliamq application.
        worker: `"here"` runs the handlers in the web server's process, and `"apart"` leaves them to a separate process.
            `None` is like `"apart"`, but logs a warning at startup if there are handlers.
        relay: `"here"` runs the outbox relay in the web server's process, and `"apart"` leaves it to a separate
            process. An application without a database has no relay.
        tenant: A sync or async function that takes a request and returns the name of its tenant.

    Raises:
        ConfigurationError: An argument is invalid, or `api` is already attached.
    """
    need(isinstance(api, Starlette), "attach: api", "a Starlette or FastAPI application", api)
    if hasattr(api.state, "reliamq"):
        raise ConfigurationError("attach: a reliamq application is already attached to this web application")

    lifespan = StarletteLifespan(api, app, LifespanRunner(app, worker, relay))
    api.state.reliamq = RequestResources(app, tenant)
    lifespan.install()
    _add_outermost_middleware(api, api.state.reliamq.middleware)


def _add_outermost_middleware(api: Starlette, middleware: Callable[..., Any]) -> None:
    """Unlike `add_middleware`, this also surrounds middleware that is added later, and works after the first call."""
    build = api.build_middleware_stack
    entry = Middleware(middleware)

    def build_with_entry() -> ASGIApp:
        api.user_middleware.insert(0, entry)
        try:
            return build()
        finally:
            api.user_middleware.remove(entry)

    vars(api)["build_middleware_stack"] = build_with_entry
    if api.middleware_stack is not None:
        api.middleware_stack = middleware(api.middleware_stack)


@overload
def transactional[AsyncSessionT: AsyncSession](
    endpoint: Callable[[Request, AsyncSessionT], Awaitable[Response]],
) -> _Wrapped: ...
@overload
def transactional[SessionT: Session](endpoint: Callable[[Request, SessionT], Response]) -> _Wrapped: ...
@overload
def transactional(*, connection: type) -> Callable[[Callable[[Request, Any], Any]], _Wrapped]: ...
def transactional(endpoint: Endpoint | None = None, *, connection: type | None = None) -> Callable[..., Any]:
    """Call `endpoint(request, session)` in a transaction that commits before the response is sent.

    An `async def` endpoint gets an `AsyncSession`, and a plain `def` endpoint gets a `Session`. Any exception,
    including `HTTPException`, rolls the transaction back. Returning a response commits it, whatever the status code.
    If the commit fails, the client gets a 500 response.

    With `@transactional(connection=asyncpg.Connection)`, the endpoint gets a native connection instead of a session.
    The other classes are `psycopg.AsyncConnection` and, for a plain `def`, `psycopg.Connection`.
    """
    if endpoint is None or connection is not None:
        decorate = partial(_with_connection, require_connection_name("transactional: connection", connection))
        return decorate if endpoint is None else decorate(endpoint)

    call: Callable[[Request, Any], Any] = endpoint

    @wraps(endpoint)
    async def in_transaction(request: Request) -> Any:
        if inspect.iscoroutinefunction(call):
            async with resources_for(request).transaction(request) as session:
                return await call(request, session)

        async with resources_for(request).sync_transaction(request) as sync_session:
            return await run_in_threadpool(call, request, sync_session)

    return in_transaction


def _with_connection(connection_class: str, endpoint: Callable[..., Any]) -> _Wrapped:
    is_async = connection_class in ASYNC_CONNECTIONS
    wanted = f"{'an async' if is_async else 'a plain'} def, because it takes {connection_class}"
    need(inspect.iscoroutinefunction(endpoint) == is_async, "transactional: endpoint", wanted, endpoint)

    @wraps(endpoint)
    async def in_transaction(request: Request) -> Any:
        async with resources_for(request).native_transaction(request, connection_class) as connection:
            if is_async:
                return await endpoint(request, connection)
            return await run_in_threadpool(endpoint, request, connection)

    return in_transaction


def resources_for(request: HTTPConnection) -> RequestResources:
    """Return the `RequestResources` that `attach` stored in the web application that serves this request."""
    resources: RequestResources | None = getattr(request.app.state, "reliamq", None)
    if resources is None:
        raise ConfigurationError("reliamq is not attached; call attach(api, app), also for each mounted application")
    return resources
