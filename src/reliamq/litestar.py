"""Litestar plugin: runs reliamq in the lifespan, and commits transactions before the response is sent."""

# No `from __future__ import annotations` here, because Litestar inspects the annotations of dependencies

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Annotated, Any

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq.app import Reliamq
from reliamq.handlers.connections import require_connection_name
from reliamq.web import Outbox, Publisher, SyncOutbox
from reliamq.web.extras import requires_extra
from reliamq.web.lifespan import LifespanRunner, Where
from reliamq.web.requests import RequestResources, TenantOf

with requires_extra("litestar"):
    from litestar import Litestar, Request
    from litestar.config.app import AppConfig
    from litestar.datastructures import State
    from litestar.di import Provide
    from litestar.plugins import InitPlugin
    from litestar.types import ASGIApp

__all__ = ["Outbox", "Publisher", "ReliamqPlugin", "SyncOutbox"]

EXIT_STACKS_KEY = "reliamq.stacks"  # in the ASGI scope of a request


class ReliamqPlugin(InitPlugin):
    """Opens `app` around the lifespan of a Litestar application, and provides dependencies for its route handlers.

    The dependencies are `session`, `outbox` and `publisher`. Plain `def` route handlers use `sync_session` and
    `sync_outbox`.

    The session commits before the response is sent. Any exception, including `HTTPException`, rolls it back. Returning
    a response commits it, whatever the status code. If the commit fails, the client gets a 500 response.

    Args:
        app: The reliamq application.
        worker: Where the handlers run. See `reliamq.starlette.attach`.
        relay: Where the outbox relay runs. See `reliamq.starlette.attach`.
        tenant: A sync or async function that takes a request and returns the name of its tenant.
        connection: `asyncpg.Connection`, `psycopg.AsyncConnection` or `psycopg.Connection`. This adds the dependency
            `connection`, which is like `session`, but provides a native connection.

    Raises:
        ConfigurationError: An argument is invalid.
    """

    def __init__(
        self,
        app: Reliamq,
        *,
        worker: Where | None = None,
        relay: Where = "here",
        tenant: TenantOf | None = None,
        connection: type | None = None,
    ) -> None:
        self._connection_class = "" if connection is None else require_connection_name("connection", connection)
        self._runner = LifespanRunner(app, worker, relay)
        self._resources = RequestResources(app, tenant)
        self._services: AsyncExitStack | None = None  # set while the lifespan runs

    def on_app_init(self, app_config: AppConfig) -> AppConfig:
        """Add reliamq's lifespan to the configuration, and those of its dependencies whose names are free."""
        providers: dict[str, Any] = {
            "session": self._provide_session,
            "sync_session": self._provide_sync_session,
            "publisher": self._provide_publisher,
            "outbox": _provide_outbox,
            "sync_outbox": _provide_sync_outbox,
        }
        if self._connection_class:
            providers["connection"] = self._provide_connection

        dependencies = {name: Provide(provider) for name, provider in providers.items()}
        app_config.dependencies = dependencies | app_config.dependencies
        app_config.middleware = [self._resources.middleware, _rollback_middleware, *app_config.middleware]
        app_config.lifespan = [lambda _: self._runner.open_app(), *app_config.lifespan, self._services_lifespan]
        return app_config

    def share_state(self, api: Litestar) -> None:
        """Let handlers registered after this call take `api.state`, as a `litestar.datastructures.State` parameter.

        A worker in a separate process runs the lifespan of `api` itself to get that state.
        """

        @asynccontextmanager
        async def state() -> AsyncIterator[State]:
            async with AsyncExitStack() as stack:
                if self._services is None:
                    await stack.enter_async_context(api.lifespan())
                yield api.state

        self._runner.provide_state(State, state)

    @asynccontextmanager
    async def _services_lifespan(self, api: Litestar) -> AsyncIterator[None]:
        # Litestar calls these hooks after entering the lifespans. By now, later plugins have added theirs
        other_hooks = [hook for hook in api.on_startup if hook != self._start_services]
        api.on_startup = [*other_hooks, self._start_services]

        try:
            async with AsyncExitStack() as self._services:
                yield
        finally:
            self._services = None

    async def _start_services(self) -> None:
        if self._services is not None:
            await self._services.enter_async_context(self._runner.run_services())

    async def _provide_session(self, request: Request[Any, Any, Any]) -> AsyncIterator[AsyncSession]:
        async with _add_exit_stack(request) as stack:
            yield await stack.enter_async_context(self._resources.transaction(request))

    async def _provide_sync_session(self, request: Request[Any, Any, Any]) -> AsyncIterator[Session]:
        async with _add_exit_stack(request) as stack:
            yield await stack.enter_async_context(self._resources.sync_transaction(request))

    async def _provide_connection(self, request: Request[Any, Any, Any]) -> AsyncIterator[Any]:
        async with _add_exit_stack(request) as stack:
            yield await stack.enter_async_context(self._resources.native_transaction(request, self._connection_class))

    async def _provide_publisher(self, request: Request[Any, Any, Any]) -> Publisher:
        return Publisher(await self._resources.tenant_of(request))


def _rollback_middleware(app: ASGIApp) -> ASGIApp:
    """Roll back the transactions that a request leaves open.

    Litestar does not run the cleanup of a dependency if a later dependency raises an exception.
    """

    async def call(scope: Any, receive: Any, send: Any) -> None:
        stacks: list[AsyncExitStack] = []
        scope[EXIT_STACKS_KEY] = stacks
        try:
            await app(scope, receive, send)
        finally:
            for stack in stacks:  # normally they are empty by now
                await stack.__aexit__(RuntimeError, RuntimeError("a dependency failed"), None)

    return call


def _add_exit_stack(request: Any) -> AsyncExitStack:
    stack = AsyncExitStack()
    request.scope[EXIT_STACKS_KEY].append(stack)
    return stack


# Litestar warns about a dependency without `Annotated`, but its own `NamedDependency` needs version 2.23
async def _provide_outbox(session: Annotated[AsyncSession, "dependency"]) -> Outbox:
    return Outbox(session)


async def _provide_sync_outbox(sync_session: Annotated[Session, "dependency"]) -> SyncOutbox:
    return SyncOutbox(sync_session)
