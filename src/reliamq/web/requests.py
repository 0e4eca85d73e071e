"""Gives a request its transaction and its tenant."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, TypeAlias

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq.app import Reliamq, sessions_of
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need

__all__ = ["Requests", "TenantOf"]

TenantOf: TypeAlias = Callable[[Any], str | Awaitable[str]]
"""A function, async or not, that takes a request and returns the name of its tenant.  It runs in the event loop."""
KIND = "reliamq.session"  # a key in the scope of a request
TWO_KINDS = (
    "the request has both an async and a plain session, which would be two transactions; take the session and the "
    "outbox of one kind: the plain ones in a plain def, and the async ones in an async def"
)
NOT_OPEN = (
    "the application is not open, because its lifespan has not run; in a test use reliamq.testing.run(app), or the "
    "framework's test client in a 'with' block"
)


class Requests:
    """Opens the transactions of requests.  Its methods take the request of any framework that has a `scope`."""

    def __init__(self, app: Reliamq, tenant: TenantOf | None) -> None:
        need(tenant is None or callable(tenant), "tenant", "a function that takes the request", tenant)
        need(tenant is None or app.tenants is not None, "tenant", "None if the application has no tenants", tenant)
        self._app, self._tenant = app, tenant

    async def tenant_of(self, request: Any) -> str | None:
        """Return the name of the tenant to which a request belongs, or None if the user gave no function for it."""
        name = None if self._tenant is None else self._tenant(request)
        return await name if inspect.isawaitable(name) else name

    @asynccontextmanager
    async def transaction(self, request: Any) -> AsyncIterator[AsyncSession]:
        """See `reliamq.Reliamq.transaction`."""
        self._check(request, AsyncSession)
        async with self._app.transaction(tenant=await self.tenant_of(request)) as session:
            yield session

    @asynccontextmanager
    async def sync_transaction(self, request: Any) -> AsyncIterator[Session]:
        """Do the same for an endpoint that runs in a thread."""
        self._check(request, Session)
        async with sessions_of(self._app).transaction_for_threads(await self.tenant_of(request)) as session:
            yield session

    def _check(self, request: Any, kind: type) -> None:
        if not self._app.is_open:
            raise ConfigurationError(NOT_OPEN)
        if request.scope.setdefault(KIND, kind) is not kind:
            raise ConfigurationError(TWO_KINDS)
