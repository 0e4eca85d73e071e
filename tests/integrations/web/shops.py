"""The same shop in each framework. Its endpoints store an order and its message, and the path selects the outcome."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

import anyio
import fastapi
import httpx
import litestar
import starlette.applications
import starlette.exceptions
from pydantic import BaseModel
from sqlalchemy import Column, Integer, MetaData, Table, UniqueConstraint, insert, orm, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession
from starlette.responses import Response
from starlette.routing import Route

import reliamq.fastapi
import reliamq.starlette
import reliamq.sync
from reliamq import Reliamq, Topic
from reliamq.litestar import ReliamqPlugin
from reliamq.web import Outbox, Publisher, SyncOutbox
from tests.integrations.web.versions import HAS_REQUEST_SESSIONS, FromPath, NamedDependency


class Placed(BaseModel):
    number: int


def orders_table(**options: Any) -> Table:
    return Table("orders", MetaData(), Column("number", Integer), UniqueConstraint("number", **options))


ORDERS = orders_table()


@dataclass
class Shop:
    app: Reliamq
    topic: Topic[Placed]
    api: Any = None

    def store(
        self, session: orm.Session, outbox: Outbox | SyncOutbox, number: int, end: str, refusal: Exception
    ) -> int:
        """Do the work of an endpoint, and return its status."""
        session.execute(insert(ORDERS).values(number=number))
        outbox.add(self.topic, Placed(number=number))
        session.flush()
        if end == "raise":
            raise refusal
        if end == "swallow":
            with suppress(DBAPIError):
                session.execute(text("SELECT 1 / 0"))
        return 409 if end == "return" else 200

    def client(self, **options: Any) -> httpx.AsyncClient:
        transport = httpx.ASGITransport(self.api, raise_app_exceptions=False)
        return httpx.AsyncClient(transport=transport, base_url="http://shop", **options)

    @asynccontextmanager
    async def served(self) -> AsyncIterator[httpx.AsyncClient]:
        """Run the lifespan as a server does, by ASGI."""
        to_app, from_server = anyio.create_memory_object_stream[Any](1)
        to_server, from_app = anyio.create_memory_object_stream[Any](1)
        with to_app, from_server, to_server, from_app:
            async with anyio.create_task_group() as tasks, self.client() as client:
                tasks.start_soon(self.api, {"type": "lifespan", "state": {}}, from_server.receive, to_server.send)
                await to_app.send({"type": "lifespan.startup"})
                assert await from_app.receive() == {"type": "lifespan.startup.complete"}
                yield client
                await to_app.send({"type": "lifespan.shutdown"})
                assert await from_app.receive() == {"type": "lifespan.shutdown.complete"}


def in_fastapi(shop: Shop, lifespan: Any, options: dict[str, Any]) -> Any:
    api = fastapi.FastAPI(lifespan=lifespan)
    refusal = fastapi.HTTPException(409)
    reliamq.fastapi.attach(api, shop.app, **options)

    async def in_task(number: int, end: str, session: reliamq.fastapi.Session, outbox: reliamq.fastapi.Outbox) -> Any:
        return Response(status_code=await session.run_sync(shop.store, outbox, number, end, refusal))

    def plain(number: int, end: str, session: reliamq.fastapi.SyncSession, outbox: reliamq.fastapi.SyncOutbox) -> Any:
        return Response(status_code=shop.store(session, outbox, number, end, refusal))

    async def in_task_with_block(number: int, end: str) -> Any:
        async with shop.app.transaction() as session:
            return await in_task(number, end, session, Outbox(session))

    def plain_with_block(number: int, end: str) -> Any:
        with reliamq.sync.transaction(shop.app) as session:
            return plain(number, end, session, SyncOutbox(session))

    api.post("/async/{number}/{end}")(in_task if HAS_REQUEST_SESSIONS else in_task_with_block)
    api.post("/plain/{number}/{end}")(plain if HAS_REQUEST_SESSIONS else plain_with_block)

    @api.post("/publish/{number}")
    async def publish(number: int, publisher: reliamq.fastapi.Publisher) -> str:
        return (await publisher.publish(shop.topic, Placed(number=number))).message_id

    return api


def in_litestar(shop: Shop, lifespan: Any, options: dict[str, Any]) -> Any:
    refusal = litestar.exceptions.HTTPException(status_code=409)

    @litestar.post("/async/{number:int}/{end:str}")
    async def in_task(
        number: FromPath[int],
        end: FromPath[str],
        session: NamedDependency[AsyncSession],
        outbox: NamedDependency[Outbox],
    ) -> litestar.Response[str]:
        return litestar.Response("", status_code=await session.run_sync(shop.store, outbox, number, end, refusal))

    @litestar.post("/plain/{number:int}/{end:str}", sync_to_thread=True)
    def plain(
        number: FromPath[int],
        end: FromPath[str],
        sync_session: NamedDependency[orm.Session],
        sync_outbox: NamedDependency[SyncOutbox],
    ) -> litestar.Response[str]:
        return litestar.Response("", status_code=shop.store(sync_session, sync_outbox, number, end, refusal))

    @litestar.post("/publish/{number:int}", status_code=200)
    async def publish(number: FromPath[int], publisher: NamedDependency[Publisher]) -> str:
        return (await publisher.publish(shop.topic, Placed(number=number))).message_id

    @asynccontextmanager
    async def into_state(api: litestar.Litestar) -> AsyncIterator[None]:
        async with lifespan(api) as state:
            api.state.update(state)
            yield

    plugin = ReliamqPlugin(shop.app, **options)
    lifespans = [into_state] if lifespan else []
    api = litestar.Litestar([in_task, plain, publish], plugins=[plugin], lifespan=lifespans, logging_config=None)
    plugin.share_state(api)
    return api


def in_starlette(shop: Shop, lifespan: Any, options: dict[str, Any]) -> Any:
    refusal = starlette.exceptions.HTTPException(409)

    @reliamq.starlette.transactional
    async def in_task(request: Any, session: AsyncSession) -> Response:
        status = await session.run_sync(shop.store, Outbox(session), **request.path_params, refusal=refusal)
        return Response(status_code=status)

    @reliamq.starlette.transactional
    def plain(request: Any, session: orm.Session) -> Response:
        return Response(status_code=shop.store(session, SyncOutbox(session), **request.path_params, refusal=refusal))

    endpoints = {"async": in_task, "plain": plain}
    routes = [
        Route(f"/{kind}/{{number:int}}/{{end}}", endpoint, methods=["POST"]) for kind, endpoint in endpoints.items()
    ]
    api = starlette.applications.Starlette(routes=routes, lifespan=lifespan)
    reliamq.starlette.attach(api, shop.app, **options)
    return api


FRAMEWORKS: dict[str, Callable[..., Any]] = {"fastapi": in_fastapi, "litestar": in_litestar, "starlette": in_starlette}


def make_shop(framework: str, app: Reliamq, *, lifespan: Any = None, **options: Any) -> Shop:
    shop = Shop(app, app.topic("orders", Placed, groups=["billing"]))
    shop.api = FRAMEWORKS[framework](shop, lifespan, options)
    return shop
