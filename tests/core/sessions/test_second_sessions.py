"""A second session or bind loses no write silently, and repeats none."""

from contextlib import suppress
from functools import partial

import pytest
import sqlmodel
from sqlalchemy import select, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, sessionmaker

from reliamq import Backoff
from reliamq.database import wait_for_writers
from reliamq.database.fence.statements import may_write
from reliamq.spi import TransactionRequired
from tests.core.sessions.conftest import Base, Item, Shop, both_kinds, on_every_database, on_postgresql, save
from tests.support.local_app import Order, working
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


async def test_a_provider_that_wraps_the_handlers_connection_keeps_its_writes(shop, caplog):
    def wrap(outer: Session):
        return sqlmodel.Session(bind=outer.connection())

    shop.app.provide(sqlmodel.Session, wrap)

    @shop.app.handler(shop.orders, group="g", effects="transaction")
    def handle(order: Order, session: sqlmodel.Session):
        session.add(Item(name="pending"))

    async with working(shop.app):
        await shop.orders.publish(Order(number=1))
        await eventually(lambda: shop.count("reliamq_processed"))

    assert shop.names() == ["pending"]
    assert "app.provide" not in caplog.text


@on_every_database
@both_kinds
@pytest.mark.parametrize("has_savepoints", [False, *full(True)])
async def test_a_second_session_on_the_connection_is_flushed_or_fails_the_attempt(shop, has_savepoints):
    def join(session):
        return Session(session.connection(), join_transaction_mode="create_savepoint")

    def close_with_new_row(session):
        with Session(session.connection()) as second:
            second.add(Item(name="new"))

    def close_with_changed_row(session):
        with Session(session.connection()) as second:
            second.scalars(select(Item)).one().name = "changed"

    def close_with_savepoint(session):
        with join(session) as second:
            second.add(Item(name="flushed"))
            second.flush()

    def close_deliberately(session):
        with join(session) as second:
            save(second, "committed")
        with join(session) as second:
            second.add(Item(name="rolled back"))
            second.rollback()
        with suppress(LookupError), join(session) as second:
            second.add(Item(name="abandoned"))
            raise LookupError

    if has_savepoints:
        shop.app.use_sessions(shop.maker, commit_as_savepoint=True)

    async with shop.running() as handle:
        assert await handle(lambda session: join(session).add(Item(name="left open"))) is None
        for function in (close_with_new_row, close_with_changed_row, close_with_savepoint):
            assert "closed a second session with uncommitted changes" in str(await handle(function))
        assert await handle(close_deliberately) is None

    assert (shop.names(), shop.count("reliamq_processed")) == (["committed", "left open"], 2)


@pytest.mark.full
@both_kinds
async def test_a_second_session_that_chooses_the_connection_itself_keeps_its_writes(shop):
    def route_to(session):
        class RoutingSession(Session):
            def get_bind(self, mapper=None, clause=None):
                return session.connection()

        return RoutingSession()

    def rename(session):
        route_to(session).scalars(select(Item)).one().name = "renamed"

    async with shop.running() as handle:
        assert await handle(lambda session: route_to(session).add(Item(name="added"))) is None
        assert shop.names() == ["added"]
        assert await handle(rename) is None

    assert shop.names() == ["renamed"]


async def test_an_async_second_session_may_discard_changes_only_after_an_exception(shop):
    @shop.app.handler(shop.orders, group="g", effects="transaction", retry=Backoff(attempts=1))
    async def handle(order: Order, session: AsyncSession):
        AsyncSession(await session.connection()).add(Item(name=f"left open {order.number}"))
        with suppress(ZeroDivisionError):
            async with AsyncSession(await session.connection()) as second:
                second.add(Item(name="discarded"))
                second.add(Item(name=str(1 / order.number)))

    async with working(shop.app), shop.app.dead_letters() as dead_letters:
        for number in range(2):
            await shop.orders.publish(Order(number=number))
        assert await eventually(shop.names) == ["left open 0"]
        (record,) = await eventually(dead_letters.list)

    assert "closed a second session" in record.reason


@on_postgresql
@both_kinds
async def test_a_helper_that_opens_its_own_session_may_only_read(shop):
    def write(_):
        with suppress(Exception), Session(shop.sync_engine) as own:
            save(own, "outside")

    def read(session):
        with Session(shop.sync_engine) as own:
            session.add(Item(name=own.scalar(text("SELECT 'read'"))))

    shop.app.use_sessions(shop.maker)
    async with shop.running() as handle:
        assert "second connection" in str(await handle(write))
        assert "second connection" in str(await handle(lambda _: Session(shop.sync_engine).add(Item(name="pending"))))
        assert await handle(read) is None
        await shop.transact(lambda session: save(session, "request"))

    assert shop.names() == ["read", "request"]


@both_kinds
async def test_a_second_bind_may_only_be_read(shop, kind, tmp_path):
    other = Shop(f"sqlite:///{tmp_path}/other.db", kind)
    shop.engines.append(other.engine)
    with Session(other.observer) as session:
        save(session, "elsewhere")
    shop.maker.configure(binds={Base: other.engine})
    shop.app.use_sessions(shop.maker)

    async with shop.running() as handle:
        assert await handle(lambda session: session.scalar(select(Item.name))) == "elsewhere"
        assert "second bind" in str(await handle(lambda session: session.add(Item(name="handler"))))
        with pytest.raises(TransactionRequired, match="second bind"):
            await shop.transact(lambda session: session.add(Item(name="block")))

    assert (other.names(), shop.count("reliamq_processed")) == (["elsewhere"], 1)


async def test_a_second_session_cannot_undo_the_handlers_savepoint_silently(shop):
    def write_while_open(name, end, session):
        with suppress(LookupError), Session(session.connection()) as second:
            second.scalar(select(Item.id))
            session.add(Item(name=name))
            session.flush()
            end(session, second)

    shop.app.use_sessions(shop.maker, commit_as_savepoint=True)
    async with shop.running() as handle:
        assert await handle(partial(write_while_open, "caught", lambda *_: {}["missing"])) is None
        assert await handle(partial(write_while_open, "committed", lambda session, _: session.commit())) is None
        error = await handle(partial(write_while_open, "undone", lambda _, second: second.rollback()))

    assert isinstance(error, TransactionRequired)
    assert (shop.names(), shop.count("reliamq_processed")) == (["caught", "committed"], 2)


@both_kinds
async def test_on_sqlite_a_second_session_does_not_wait_for_its_own_handler(shop):
    def read(_):
        with Session(shop.sync_engine) as own:
            return own.scalars(select(Item)).all()

    wait_for_writers(shop.sync_engine)
    shop.app.use_sessions(shop.maker)
    async with shop.running() as handle:
        assert await handle(read) == []


async def test_a_read_from_a_replica_is_refused(shop):
    class RoutingSession(Session):
        def get_bind(self, mapper=None, clause=None, **_):
            return shop.observer if getattr(clause, "is_select", False) else shop.engine

    shop.app.use_sessions(sessionmaker(class_=RoutingSession))
    async with shop.running() as handle:
        assert "sessionmaker without routing" in str(await handle(lambda session: session.scalar(select(Item))))


def test_writes_are_recognized_in_sql_text():
    reads = ["SELECT * FROM t FOR UPDATE", "(SELECT 1) UNION (SELECT 'DELETE')", "/* x */ WITH a AS (SELECT 1) TABLE a"]
    writes = [
        "select 1; delete from t",
        "WITH a AS (DELETE FROM t) SELECT 1",
        "WITH a AS (SELECT 1) UPDATE t",
        "CALL p()",
    ]

    assert [statement for statement in reads + writes if may_write(statement, "postgresql")] == writes
