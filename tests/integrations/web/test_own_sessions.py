"""The application's own sessions in FastAPI, Starlette, Litestar and Flask-SQLAlchemy."""

import asyncio
from typing import Annotated

import anyio.to_thread
import fastapi
import flask
import litestar
import litestar.testing
import pytest
import sqlmodel
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlmodel.ext.asyncio.session import AsyncSession as AsyncModelSession
from starlette.testclient import TestClient

from reliamq import ConfigurationError, sync
from reliamq.fastapi import SyncOutbox, attach, session_of
from reliamq.litestar import ReliamqPlugin
from reliamq.starlette import transactional
from tests.core.sessions.conftest import Item, driver, kind, save, shop, url  # noqa: F401
from tests.integrations.web.versions import NamedDependency, needs_request_sessions
from tests.support.local_app import Order, working
from tests.support.waiting import eventually, wait_until

# ruff: noqa: F811
pytestmark = pytest.mark.anyio

SessionDep = Annotated[sqlmodel.Session, session_of(sqlmodel.Session)]


@needs_request_sessions
async def test_fastapi_commits_a_helpers_row_together_with_the_message(shop):
    shop.app.use_sessions(sessionmaker(shop.engine, class_=sqlmodel.Session), commit_as_savepoint=True)
    api = fastapi.FastAPI()
    attachment = attach(api, shop.app, worker="here")

    @api.post("/{number}")
    def place(number: int, session: SessionDep, outbox: SyncOutbox):
        save(session, f"order {number}")
        if not number:
            raise fastapi.HTTPException(409)
        outbox.add(shop.orders, Order(number=number))

    @transactional
    def first_name(request, session: sqlmodel.Session):
        return fastapi.Response(session.exec(sqlmodel.select(Item).order_by(Item.id)).first().name)

    @shop.app.handler(shop.orders, group="g", effects="transaction")
    @attachment.inject
    def handle(order: Order, session: SessionDep):
        save(session, f"receipt {order.number}")

    api.add_route("/", first_name)
    with TestClient(api) as client:
        assert [client.post(path).status_code for path in ("/0", "/1")] == [409, 200]
        wait_until(lambda: len(shop.names()) == 2)
        assert client.get("/").text == "order 1"

    assert shop.names() == ["order 1", "receipt 1"]


@pytest.mark.full
@pytest.mark.parametrize("kind", ["async"])
async def test_litestar_provides_the_applications_session(shop):
    shop.app.use_sessions(async_sessionmaker(shop.engine, class_=AsyncModelSession))

    @litestar.post("/")
    async def place(session: NamedDependency[AsyncModelSession]) -> str:
        session.add(Item(name="a"))
        return (await session.exec(sqlmodel.select(Item))).one().name

    with litestar.testing.create_test_client(place, plugins=[ReliamqPlugin(shop.app)], logging_config=None) as client:
        assert client.post("/").text == "a"
    assert shop.names() == ["a"]


@needs_request_sessions
async def test_a_request_cannot_mix_reliamqs_session_with_a_scoped_session(shop):
    api = fastapi.FastAPI()
    attach(api, shop.app, relay="apart")

    @api.post("/plain")
    def plain(outbox: SyncOutbox): ...

    shop.app.use_sessions(scoped_session(shop.maker))
    with TestClient(api) as client, pytest.raises(ConfigurationError, match="use only the scoped session"):
        client.post("/plain")


@pytest.fixture
def web(shop):
    web = flask.Flask(__name__)
    web.config["SQLALCHEMY_DATABASE_URI"] = shop.url
    db = SQLAlchemy(web)
    with web.app_context():
        shop.engines.append(db.engine)
    return web


async def test_the_scoped_session_of_flask_is_the_handlers_session(shop, web):
    db = web.extensions["sqlalchemy"]
    shop.app.use_sessions(db.session, context=web.app_context, commit_as_savepoint=True)
    seen = []

    @shop.app.handler(shop.app.topic("other", Order), group="g", effects="repeatable")
    def read(order: Order):
        seen.append(db.session.query(Item).one().name)

    def fail(_):
        save(db.session, "undone")
        raise LookupError

    def nest_a_context(_):
        with web.app_context():
            db.session.add(Item(name="in another scope"))

    async with shop.running() as handle:
        assert isinstance(await handle(fail), LookupError)
        assert "closed a second session" in str(await handle(nest_a_context))
        await handle(lambda _: save(db.session, "saved"))
        await shop.app.topics["other"].publish(Order(number=1))
        assert await eventually(lambda: seen) == ["saved"]


async def test_a_block_takes_over_the_scoped_session_only_while_that_is_unused(shop, web):
    db = web.extensions["sqlalchemy"]
    shop.app.use_sessions(db.session, context=web.app_context, commit_as_savepoint=True)

    def request():
        with web.app_context():
            with sync.transaction(shop.app, Session):
                save(db.session, "a")
                assert shop.names() == []

            assert db.session.query(Item).one().name == "a"
            with pytest.raises(ConfigurationError, match="already in use"), sync.transaction(shop.app):
                pass

    async with shop.app:
        await anyio.to_thread.run_sync(request)


@pytest.mark.full
async def test_a_worker_that_has_skipped_the_application_factory_says_so(shop, caplog):
    @shop.app.handler(shop.orders, group="g", effects="transaction")
    def handle(order: Order, session: Session): ...

    async with working(shop.app):
        assert await eventually(lambda: "the module that calls that factory" in caplog.text)


async def test_flask_without_its_context_is_refused_at_startup(shop, web):
    shop.app.use_sessions(web.extensions["sqlalchemy"].session)

    with pytest.raises(ConfigurationError, match=r"pass context=flask_app\.app_context"):
        await shop.app.__aenter__()


@pytest.mark.full
@pytest.mark.parametrize("kind", ["async"])
async def test_an_async_scoped_session_is_the_handlers_session(shop):
    scoped = async_scoped_session(shop.maker, asyncio.current_task)
    shop.app.use_sessions(scoped)

    @shop.app.handler(shop.orders, group="g", effects="transaction")
    async def handle(order: Order, session: AsyncSession):
        scoped.add(Item(name=str(scoped() is session)))

    async with working(shop.app):
        await shop.orders.publish(Order(number=1))
        assert await eventually(shop.names) == ["True"]
