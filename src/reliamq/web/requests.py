"""Provides the transaction and the tenant of a request."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq.app import Internals, Reliamq, sessions_of
from reliamq.database.fence.watch import SessionWatch
from reliamq.handlers.connections import ASYNC_CONNECTIONS
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need
from reliamq.web.middleware import WATCH_KEY, SessionObserver

__all__ = ["RequestResources", "TenantOf"]

type TenantOf = Callable[[Any], str | Awaitable[str]]
"""A sync or async function that takes a request and returns the name of its tenant. It runs in the event loop."""

SESSION_TYPE_KEY = "reliamq.session"  # in the ASGI scope of a request
MIXED_SESSIONS = (
    "the request uses both an async and a sync session, which would be two transactions; use the sync session and "
    "outbox in a plain def, and the async session and outbox in an async def"
)
MIXED_CONNECTIONS = (
    "the request uses a native connection together with a session or another type of connection, which would be two "
    "transactions; use only the connection, and add messages with reliamq.outbox.insert_async or insert"
)
SCOPED_SESSION = (
    "the scoped session in use_sessions would be a second transaction beside the request's; use only the scoped "
    "session, with outbox.add before its commit, or open a transaction block inside the endpoint"
)
NOT_OPEN = (
    "the application is not open, because its lifespan has not run; in a test, use reliamq.testing.run(app), or the "
    "framework's test client in a 'with' block"
)


class RequestResources:
    """Opens transactions and resolves tenants for requests. It accepts any request object that has an ASGI `scope`."""

    def __init__(self, app: Reliamq, tenant: TenantOf | None) -> None:
        need(tenant is None or callable(tenant), "tenant", "a function that takes the request", tenant)
        need(tenant is None or app.tenants is not None, "tenant", "None if the application has no tenants", tenant)
        self._app = app
        self._factories = Internals(app).session_factories
        self._resolve_tenant = tenant

    def middleware(self, app: Any) -> SessionObserver:
        """Wrap an ASGI application, so that these transactions know the other sessions of their request."""
        return SessionObserver(app, self._factories)

    async def tenant_of(self, request: Any) -> str | None:
        """Return the name of the request's tenant, or None if no `tenant` function was given."""
        name = None if self._resolve_tenant is None else self._resolve_tenant(request)
        return await name if inspect.isawaitable(name) else name

    @asynccontextmanager
    async def transaction(self, request: Any) -> AsyncIterator[AsyncSession]:
        """Open a transaction for the request's tenant. See `reliamq.Reliamq.transaction`."""
        self._check_can_begin(request, AsyncSession)
        tenant = await self.tenant_of(request)
        async with sessions_of(self._app).transaction(tenant, watch=_take_watch(request)) as session:
            yield session

    @asynccontextmanager
    async def sync_transaction(self, request: Any) -> AsyncIterator[Session]:
        """Like `transaction`, but for an endpoint that runs in a thread."""
        self._check_can_begin(request, Session)
        tenant = await self.tenant_of(request)
        async with sessions_of(self._app).transaction_for_threads(tenant, _take_watch(request)) as session:
            yield session

    @asynccontextmanager
    async def native_transaction(self, request: Any, connection_class: str) -> AsyncIterator[Any]:
        """Like `transaction` or `sync_transaction`, with a native connection of the named class."""
        self._check_can_begin(request, connection_class)
        tenant = await self.tenant_of(request)
        sessions = sessions_of(self._app)

        if connection_class in ASYNC_CONNECTIONS:
            transaction = sessions.native_transaction(connection_class, tenant)
        else:
            transaction = sessions.native_transaction_for_threads(tenant)

        async with transaction as connection:
            yield connection

    def _check_can_begin(self, request: Any, kind: type | str) -> None:
        """`kind` is a class of sessions, or the name of a class of native connections."""
        if not self._app.is_open:
            raise ConfigurationError(NOT_OPEN)

        # A framework may run a dependency and its endpoint in different tasks or threads, and thus in different scopes
        if (factory := self._factories.get(kind is AsyncSession)) is not None and factory.scoped is not None:
            raise ConfigurationError(SCOPED_SESSION)

        first = request.scope.setdefault(SESSION_TYPE_KEY, kind)
        if first != kind:
            is_native = isinstance(first, str) or isinstance(kind, str)
            raise ConfigurationError(MIXED_CONNECTIONS if is_native else MIXED_SESSIONS)


def _take_watch(request: Any) -> SessionWatch | None:
    watch: SessionWatch | None = request.scope.pop(WATCH_KEY, None)
    return watch
