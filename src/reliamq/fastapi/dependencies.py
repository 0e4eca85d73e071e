"""reliamq's dependencies for endpoints, as `Annotated` parameter types.

By default, FastAPI runs the exit code of a dependency after it has sent the response, so a client would get a 200 even
if the commit failed. The sessions therefore have `scope="function"`. Their dependency functions are not exported,
because they could be used without that scope. On an older FastAPI, declaring an endpoint with one of them fails.
"""

from collections.abc import AsyncIterator, Callable
from typing import Annotated, Any, NoReturn, TypeAlias

import fastapi
from fastapi import Depends
from fastapi.requests import HTTPConnection
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession
from starlette.datastructures import State

from reliamq import web
from reliamq.handlers.connections import CONNECTIONS, require_connection_name
from reliamq.handlers.sessions import session_base
from reliamq.runtime.requirements import release_of
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need
from reliamq.starlette import resources_for

__all__ = [
    "LifespanState",
    "Outbox",
    "Publisher",
    "Session",
    "SyncOutbox",
    "SyncSession",
    "native_connection",
    "session_of",
]

TRANSACTIONS_SINCE = "0.123"
"""Before 0.121, FastAPI has no `scope`. Before 0.123, it runs a dependency a second time under `Security(scopes=…)`."""


class OnlyForHandlers:
    """Replaces a dependency on an old FastAPI. It fails when FastAPI reads its signature to declare an endpoint."""

    def __init__(self, dependency: Callable[..., Any]) -> None:
        self.dependency = dependency

    def __call__(self) -> NoReturn:
        raise ConfigurationError(
            "in an endpoint, reliamq's Session, SyncSession, Outbox, SyncOutbox, session_of and native_connection need "
            f"FastAPI {TRANSACTIONS_SINCE} or newer, but {fastapi.__version__} is installed, which could respond "
            "before the commit or give a request two transactions; use your own session and call reliamq.outbox.add "
            f"before its commit, or run: pip install 'fastapi>={TRANSACTIONS_SINCE}'"
        )

    __signature__ = property(__call__)


def _before_response(dependency: Callable[..., Any]) -> Any:
    """Declare a dependency that runs once in a request, and exits before the response is sent."""
    if release_of(fastapi.__version__) < release_of(TRANSACTIONS_SINCE):
        return Depends(OnlyForHandlers(dependency))
    return Depends(dependency, scope="function")


async def get_session(request: HTTPConnection) -> AsyncIterator[AsyncSession]:
    async with resources_for(request).transaction(request) as session:
        yield session


async def get_sync_session(request: HTTPConnection) -> AsyncIterator[orm.Session]:
    async with resources_for(request).sync_transaction(request) as session:
        yield session


Session: TypeAlias = Annotated[AsyncSession, _before_response(get_session)]
"""The request's transaction. It commits before the response is sent; if the commit fails, the client gets a 500.

Any exception, including `HTTPException`, rolls it back. Returning a response commits it, whatever the status code.
"""
SyncSession: TypeAlias = Annotated[orm.Session, _before_response(get_sync_session)]
"""Like `Session`, but for a plain `def`."""


def session_of(session_class: type) -> Any:
    """Return the dependency behind `Session` or `SyncSession`, for a parameter with the application's session class.

    Use it as `Annotated[sqlmodel.Session, session_of(sqlmodel.Session)]`.

    Args:
        session_class: The class of the sessionmaker in `reliamq.Reliamq.use_sessions`.

    Raises:
        ConfigurationError: `session_class` is not a class of sessions. A request raises it if the class differs.
    """
    base = session_base(session_class)
    need(base is not None, "session_of: session_class", "a subclass of Session or AsyncSession", session_class)

    def check(session: object) -> object:
        if not isinstance(session, session_class):
            name = session_class.__name__
            raise ConfigurationError(f"session_of({name}) needs app.use_sessions, with a sessionmaker of class_={name}")
        return session

    async def get_async(session: Session) -> object:
        return check(session)

    def get_sync(session: SyncSession) -> object:
        return check(session)

    return _before_response(get_async if base is AsyncSession else get_sync)


def _connection_dependency(connection_class: str) -> Callable[..., Any]:
    async def get_connection(request: HTTPConnection) -> AsyncIterator[Any]:
        async with resources_for(request).native_transaction(request, connection_class) as connection:
            yield connection

    return get_connection


GET_CONNECTION = {name: _connection_dependency(name) for name in CONNECTIONS}


def native_connection(connection: type) -> Any:
    """Return a dependency that is like `Session`, but provides a native connection.

    Use it as `Annotated[asyncpg.Connection, native_connection(asyncpg.Connection)]`.

    Args:
        connection: `asyncpg.Connection`, `psycopg.AsyncConnection` or, for a plain `def`, `psycopg.Connection`.

    Raises:
        ConfigurationError: `connection` is not one of these classes.
    """
    name = require_connection_name("native_connection: connection", connection)
    return _before_response(GET_CONNECTION[name])


async def get_outbox(session: Session) -> web.Outbox:
    return web.Outbox(session)


def get_sync_outbox(session: SyncSession) -> web.SyncOutbox:
    return web.SyncOutbox(session)


async def get_publisher(request: HTTPConnection) -> web.Publisher:
    return web.Publisher(await resources_for(request).tenant_of(request))


async def get_state(request: HTTPConnection) -> State:
    return request.state


Outbox: TypeAlias = Annotated[web.Outbox, Depends(get_outbox)]
"""Adds messages to the outbox in the transaction of `Session`."""
SyncOutbox: TypeAlias = Annotated[web.SyncOutbox, Depends(get_sync_outbox)]
"""Adds messages to the outbox in the transaction of `SyncSession`."""
Publisher: TypeAlias = Annotated[web.Publisher, Depends(get_publisher)]
"""Publishes directly to the broker, for the request's tenant."""
LifespanState: TypeAlias = Annotated[State, Depends(get_state)]
"""The state that the lifespan yielded. Unlike `request.state`, it is also available to handlers."""
