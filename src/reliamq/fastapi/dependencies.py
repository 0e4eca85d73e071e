"""The dependencies that reliamq has for endpoints, as types for their parameters.

By default FastAPI ends a dependency after it has sent the response.  A client would then get a 200 for a commit that
fails.  So the sessions have `scope="function"`, and their functions are not offered, which could be used without it.
"""

from collections.abc import AsyncIterator
from typing import Annotated, TypeAlias

from fastapi import Depends
from fastapi.requests import HTTPConnection
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession
from starlette.datastructures import State

from reliamq import web
from reliamq.starlette import requests_of

__all__ = ["LifespanState", "Outbox", "Publisher", "Session", "SyncOutbox", "SyncSession"]


async def session_of(request: HTTPConnection) -> AsyncIterator[AsyncSession]:
    async with requests_of(request).transaction(request) as session:
        yield session


async def sync_session_of(request: HTTPConnection) -> AsyncIterator[orm.Session]:
    async with requests_of(request).sync_transaction(request) as session:
        yield session


Session: TypeAlias = Annotated[AsyncSession, Depends(session_of, scope="function")]
"""The transaction of the request.  It commits before the response is sent, so a commit that fails is a 500.

Any exception rolls back, also an `HTTPException`.  A response that is returned commits, whatever its status is.
"""
SyncSession: TypeAlias = Annotated[orm.Session, Depends(sync_session_of, scope="function")]
"""The same for a plain `def`."""


async def outbox_of(session: Session) -> web.Outbox:
    return web.Outbox(session)


def sync_outbox_of(session: SyncSession) -> web.SyncOutbox:
    return web.SyncOutbox(session)


async def publisher_of(request: HTTPConnection) -> web.Publisher:
    return web.Publisher(await requests_of(request).tenant_of(request))


async def state_of(request: HTTPConnection) -> State:
    return request.state


Outbox: TypeAlias = Annotated[web.Outbox, Depends(outbox_of)]
"""Adds messages to the transaction of `Session`."""
SyncOutbox: TypeAlias = Annotated[web.SyncOutbox, Depends(sync_outbox_of)]
"""Adds messages to the transaction of `SyncSession`."""
Publisher: TypeAlias = Annotated[web.Publisher, Depends(publisher_of)]
"""Publishes at once, for the tenant of the request."""
LifespanState: TypeAlias = Annotated[State, Depends(state_of)]
"""What the lifespan has yielded.  Unlike `request.state`, handlers can have it too."""
