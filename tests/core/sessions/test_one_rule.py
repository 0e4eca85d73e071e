"""The rule for second sessions is the same in handlers, transaction blocks and requests."""

from contextlib import asynccontextmanager, suppress
from uuid import uuid4

import fastapi
import httpx
import pytest
from sqlalchemy import event, func, select, text
from sqlalchemy.orm import Session

from reliamq.fastapi import Session as RequestSession, SyncSession, attach
from reliamq.spi import TransactionRequired
from tests.core.sessions.conftest import Item, both_kinds, on_every_database, save
from tests.integrations.web.versions import needs_request_sessions
from tests.support.databases import MYSQL

pytestmark = pytest.mark.anyio

on_servers = pytest.mark.parametrize("driver", ["psycopg", MYSQL])
in_every_place = pytest.mark.parametrize(
    "place", ["handler", "block", pytest.param("request", marks=needs_request_sessions)]
)


@asynccontextmanager
async def running_in(place, shop):
    """Yield a function that runs another in a transaction of reliamq, and returns its result or its error."""
    if place == "handler":
        async with shop.running() as handle:
            yield handle
        return

    api = fastapi.FastAPI()
    attach(api, shop.app, relay="apart")

    def in_thread(session: SyncSession):
        return api.state.function(session)

    async def in_task(session: RequestSession):
        return await session.run_sync(api.state.function)

    if place == "request":
        api.post("/")(in_task if shop.is_async else in_thread)

    async def run(function):
        api.state.function = function
        try:
            if place == "block":
                return await shop.transact(function)
            return (await client.post("http://test/")).json()
        except TransactionRequired as error:
            return error

    async with api.router.lifespan_context(api), httpx.AsyncClient(transport=httpx.ASGITransport(api)) as client:
        yield run


@on_servers
@both_kinds
@in_every_place
async def test_after_a_deferred_commit_a_second_session_may_only_read_other_tables(shop, place):
    with shop.observer.begin() as connection:
        connection.execute(text("CREATE TABLE currency (code VARCHAR(3))"))
        connection.execute(text("CREATE VIEW catalog AS SELECT * FROM item"))
        connection.execute(text("INSERT INTO item (name) VALUES ('old')"))

    def after(helper, statement):
        def function(session):
            helper(session)
            with suppress(TransactionRequired), Session(shop.sync_engine) as second:
                return second.scalar(text(statement))

        return function

    def commit_row(session):
        save(session, "new")

    def commit_lock(session):
        session.scalar(select(Item).with_for_update())
        session.commit()

    def undo_row(session):
        session.add(Item(name="undone"))
        session.flush()
        session.rollback()
        session.commit()

    shop.app.use_sessions(shop.maker, commit_as_savepoint=True)
    async with running_in(place, shop) as run:
        for helper, statement in [
            (commit_row, "SELECT count(*) FROM item"),
            (commit_row, "SELECT count(*) FROM catalog"),
            (commit_lock, "SELECT name FROM item FOR UPDATE"),
        ]:
            assert "what a helper has committed" in str(await run(after(helper, statement)))
        assert "second connection" in str(await run(after(commit_lock, "UPDATE item SET name = 'waits'")))
        assert shop.names() == ["old"]

        assert await run(after(commit_lock, "SELECT name FROM item")) == "old"
        assert await run(after(undo_row, "SELECT count(*) FROM item")) == 1
        assert await run(after(commit_row, "SELECT count(*) FROM currency")) == 0

    assert shop.names() == ["new", "old"]


@pytest.mark.parametrize(("driver", "kind"), [("sqlite", "sync")])
async def test_a_view_is_recognized_on_sqlite(shop):
    with shop.observer.begin() as connection:
        connection.execute(text("CREATE TABLE currency (code VARCHAR(3))"))
        connection.execute(text("CREATE VIEW catalog AS SELECT * FROM item"))

    def read_after_commit(name):
        def function(session):
            save(session, f"before reading {name}")
            with shop.sync_engine.connect() as second:
                return second.scalar(select(func.count()).select_from(text(name)))

        return function

    shop.app.use_sessions(shop.maker, commit_as_savepoint=True)
    async with running_in("block", shop) as run:
        assert await run(read_after_commit("currency")) == 0
        assert "what a helper has committed" in str(await run(read_after_commit("catalog")))


@on_servers
@both_kinds
async def test_a_view_is_recognized_in_any_schema_and_after_a_migration(shop):
    schema = f"reports_{uuid4().hex}"

    def read_after_commit(name):
        def function(session):
            save(session, f"before reading {name}"[:30])
            with Session(shop.sync_engine) as second:
                return second.scalar(select(func.count()).select_from(text(name)))

        return function

    def migrate(*statements):
        with shop.observer.begin() as connection:
            for statement in statements:
                connection.execute(text(statement))

    shop.app.use_sessions(shop.maker, commit_as_savepoint=True)
    migrate("CREATE TABLE currency (code VARCHAR(3))", f"CREATE SCHEMA {schema}")
    try:
        async with running_in("block", shop) as run:
            assert await run(read_after_commit("currency")) == 0

            migrate(*(f"CREATE VIEW {view} AS SELECT * FROM item" for view in ["catalog", f"{schema}.currency"]))
            for view in ["catalog", f"{schema}.currency"]:
                assert "what a helper has committed" in str(await run(read_after_commit(view)))
            assert await run(read_after_commit("currency AS unrelated")) == 0
    finally:
        migrate(f"DROP VIEW IF EXISTS {schema}.currency", f"DROP SCHEMA {schema}")


@on_servers
@both_kinds
@in_every_place
async def test_a_change_that_a_second_session_does_not_commit_fails_the_transaction(shop, place):
    left_open = []

    def leave(*steps):
        def function(session):
            session.add(Item(name="own"))
            left_open.append(second := Session(shop.sync_engine))
            second.add(Item(name=f"second {len(left_open)}"))
            try:
                for step in steps:
                    getattr(second, step)()
            except TransactionRequired:
                second.rollback()

        return function

    def close_all(_):
        for second in left_open:
            second.close()

    shop.app.use_sessions(shop.maker)
    async with running_in(place, shop) as run:
        for steps in [[], ["flush"], ["close"], ["flush", "close"]]:
            outcome = await run(leave(*steps))
            await run(close_all)
            assert isinstance(outcome, TransactionRequired)
        assert shop.names() == []

        outcome = await run(leave("commit", "close"))

    if place == "handler":  # a retry would repeat the write
        assert isinstance(outcome, TransactionRequired)
    else:
        assert shop.names() == ["own", "second 5"]


@on_every_database
@both_kinds
@in_every_place
async def test_a_listener_keeps_the_rows_that_it_flushes_in_a_session_of_its_own(shop, place):
    def audit(_mapper, connection, item):
        if not item.name.startswith("audit"):
            with Session(bind=connection) as second:
                second.add(Item(name=f"audit {item.name}"))
                second.flush()

    def save_both(session):
        save(session, "a")
        save(session, "b")

    shop.app.use_sessions(shop.maker, commit_as_savepoint=True)
    event.listen(Item, "after_insert", audit)
    try:
        async with running_in(place, shop) as run:
            assert await run(save_both) is None
    finally:
        event.remove(Item, "after_insert", audit)

    assert shop.names() == ["a", "audit a", "audit b", "b"]


def ask_for_serializable(session):
    session.scalar(select(Item.id))
    return session.connection(execution_options={"isolation_level": "SERIALIZABLE"}).get_isolation_level()


@on_servers
@both_kinds
@pytest.mark.parametrize("has_sessionmaker", [False, True])
async def test_an_isolation_level_that_comes_too_late_fails_the_handler(shop, has_sessionmaker):
    if has_sessionmaker:
        shop.app.use_sessions(shop.maker, commit_as_savepoint=True)

    async with shop.running() as handle:
        error = await handle(ask_for_serializable)

    assert "engine.execution_options(isolation_level='SERIALIZABLE')" in str(error)


@on_servers
@both_kinds
@in_every_place
async def test_a_helper_may_ask_for_the_isolation_level_of_the_engine(shop, place):
    shop.maker.configure(bind=shop.engine.execution_options(isolation_level="SERIALIZABLE"))
    shop.app.use_sessions(shop.maker, commit_as_savepoint=True)

    async with running_in(place, shop) as run:
        assert await run(ask_for_serializable) == "SERIALIZABLE"
