"""A message that is added after the last commit of the application's own session fails the test."""

from contextlib import contextmanager, nullcontext, suppress

import fastapi
import flask
import pytest
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import NullPool
from sqlalchemy.orm import Session
from starlette.testclient import TestClient

from reliamq import outbox
from reliamq.fastapi import attach
from reliamq.testing import run, run_sync
from tests.core.sessions.conftest import Shop, save
from tests.support.local_app import Order

# ruff: noqa: B008


@pytest.fixture
def shop(tmp_path):
    shop = Shop(f"sqlite:///{tmp_path}/app.db", "sync")
    yield shop
    shop.engine.dispose()


def fails(is_expected):
    return pytest.raises(AssertionError, match="after the last commit") if is_expected else nullcontext()


@pytest.mark.parametrize("is_shared", [False, True], ids=["session per request", "shared session"])
@pytest.mark.parametrize("path", ["late", "early", "rejected", "rolled-back"])
def test_in_an_endpoint(shop, path, is_shared):
    api = fastapi.FastAPI()
    attach(api, shop.app)
    shared = Session(shop.engine)

    @contextmanager
    def open_session():
        with nullcontext(shared) if is_shared else Session(shop.engine) as session:
            yield session

    def get_db():
        with open_session() as session:
            yield session

    @api.post("/{path}")
    def place(path: str, session=fastapi.Depends(get_db)):
        save(session, "first")
        outbox.add(session, shop.orders, Order(number=1))
        if path == "early":
            save(session, "second")
        elif path == "rejected":
            raise fastapi.HTTPException(409)
        elif path == "rolled-back":
            session.rollback()

    with shared, fails(path == "late"), run_sync(shop.app, shop.engine), TestClient(api) as client:
        client.post(f"/{path}")


@pytest.mark.parametrize("holds_context", [False, True])
@pytest.mark.parametrize("status", [200, 409])
def test_in_a_flask_view(shop, status, holds_context):
    web = flask.Flask(__name__)
    web.config.update(SQLALCHEMY_DATABASE_URI=shop.url, SQLALCHEMY_ENGINE_OPTIONS={"poolclass": NullPool})
    db = SQLAlchemy(web)

    @web.post("/")
    def place():
        save(db.session, "first")
        outbox.add(db.session, shop.orders, Order(number=1))
        return "", status

    with web.app_context() if holds_context else nullcontext(), fails(status == 200), run_sync(shop.app, web):
        web.test_client().post("/")


@pytest.mark.anyio
@pytest.mark.parametrize("raises", [False, True])
async def test_in_an_async_session(tmp_path, raises):
    shop = Shop(f"sqlite:///{tmp_path}/app.db", "async")
    shop.connect(poolclass=NullPool)

    with fails(not raises):
        async with run(shop.app):
            with suppress(LookupError):
                async with shop.maker() as session:
                    await session.run_sync(save, "first")
                    outbox.add(session, shop.orders, Order(number=1))
                    if raises:
                        raise LookupError


@pytest.fixture
def session_in_harness(shop):
    with run_sync(shop.app, shop.engine), Session(shop.engine) as session:
        save(session, "first")
        yield session


def test_a_function_that_leaves_the_commit_to_its_caller_can_be_tested(shop, session_in_harness):
    assert outbox.add(session_in_harness, shop.orders, Order(number=1), id="one") == "one"
