"""Lets a test write its SQL once, and run it in handlers of every kind."""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import Backoff, Reliamq, Settings, Tenant
from reliamq.database.native import run_blocking
from reliamq.tenancy.guards import PROBE_RUNNING
from tests.core.native.conftest import CLASSES, Order, maybe_await
from tests.support.databases import database_url
from tests.support.outbox import running
from tests.support.tiers import full
from tests.support.waiting import eventually

KINDS: dict[str, Any] = {**CLASSES, "AsyncSession": AsyncSession, "Session": Session}
Body = Callable[[Any], Awaitable[Any]]

on_postgresql = pytest.mark.parametrize(
    ("driver", "kind"),
    [
        ("psycopg", "asyncpg.Connection"),
        ("psycopg", "AsyncSession"),
        pytest.param("psycopg", "psycopg.AsyncConnection", marks=pytest.mark.full),
        pytest.param("psycopg", "psycopg.Connection", marks=pytest.mark.full),
        pytest.param("psycopg", "Session", marks=pytest.mark.full),
        pytest.param("asyncpg", "AsyncSession", marks=pytest.mark.full),
    ],
)
with_sessions = pytest.mark.parametrize("kind", ["AsyncSession", *full("Session")])


@pytest.fixture
def url(driver: str, request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return database_url(request, driver, tmp_path)


async def execute(resource: Any, statement: str) -> Any:
    """Execute a statement on a session or a connection, and return its first value, if any."""
    if isinstance(resource, asyncpg.Connection):
        return await resource.fetchval(statement)
    if isinstance(resource, AsyncSession | Session):
        result = await maybe_await(resource.execute(text(statement)))
        return result.scalar() if result.returns_rows else None

    cursor = await maybe_await(resource.execute(statement))
    return (await maybe_await(cursor.fetchone()))[0] if cursor.description else None


async def driver_of(resource: Any) -> Any:
    if isinstance(resource, AsyncSession):
        return (await (await resource.connection()).get_raw_connection()).driver_connection
    return resource.connection().connection.driver_connection if isinstance(resource, Session) else resource


class Worker:
    """An application whose handler runs the test's functions, with one attempt for each."""

    def __init__(self, url: str, kind: str, *, pool_size: int = 1, tenant: Tenant | None = None) -> None:
        settings = Settings(broker=f"memory://{uuid.uuid4().hex}", database=url, database_pool_size=pool_size)
        self.app = app = Reliamq(settings, tenants=None if tenant is None else lambda: [tenant])
        self._tenant = None if tenant is None else tenant.name
        self._orders = app.topic("orders", Order)
        self._bodies: dict[str, Body] = {}
        self._results: dict[str, Any] = {}
        self._finished: set[str] = set()

        async def handle(order: Any, resource: Any) -> None:
            self._results[order.name] = await self._bodies[order.name](resource)

        def handle_in_thread(order: Any, resource: Any) -> None:
            run_blocking(handle(order, resource))

        handler = handle_in_thread if kind in ("Session", "psycopg.Connection") else handle
        handler.__annotations__ = {"order": Order, "resource": KINDS[kind]}
        app.handler(self._orders, group="books", effects="transaction", retry=Backoff(attempts=1))(handler)

        @app.middleware
        async def note_outcome(delivery: Any, call_next: Any) -> None:
            name = delivery.message.id.rpartition("/")[2]
            try:
                await call_next()
            except Exception as error:
                # While a tenant's first connection is slow to open, the message is postponed and keeps its attempt
                if PROBE_RUNNING not in str(error):
                    self._results[name] = error
                    self._finished.add(name)
                raise
            self._finished.add(name)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Worker]:
        async with self.app, running(self.app.run_worker):
            yield self

    async def handle(self, body: Body) -> Any:
        """Run a function as the handler of a new message. Return its result, or raise the attempt's error."""
        name = uuid.uuid4().hex
        self._bodies[name] = body
        await self._orders.publish(Order(name=name), id=name, tenant=self._tenant)
        await eventually(lambda: name in self._finished)

        if isinstance(self._results[name], Exception):
            raise self._results[name]
        return self._results[name]

    async def execute(self, *statements: str) -> Any:
        """Execute statements in one handler call, and return the first value of the last one."""

        async def body(resource: Any) -> Any:
            return [await execute(resource, statement) for statement in statements][-1]

        return await self.handle(body)
