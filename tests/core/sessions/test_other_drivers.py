"""The guarantees hold on an application's engine whose driver reliamq has no code for."""

from contextlib import suppress

import pg8000.dbapi
import pytest
from sqlalchemy import create_engine, event, make_url, text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from reliamq import Batch, ConfigurationError, DeadLetter, outbox
from reliamq.spi import TransactionRequired
from tests.core.sessions.conftest import Item
from tests.support.databases import MYSQL
from tests.support.local_app import Order, working
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

PG8000 = pytest.param("psycopg", "sync", id="pg8000")
ASYNCMY = pytest.param("aiomysql", "async", id="asyncmy", marks=MYSQL.marks)
on_pg8000 = pytest.mark.parametrize(("driver", "kind"), [PG8000])
on_both = pytest.mark.parametrize(("driver", "kind"), [PG8000, ASYNCMY])


def create_maker(shop, *, autocommit=False):
    """Return a sessionmaker with asyncmy, or with pg8000 as Cloud SQL's connector opens it."""
    url = make_url(shop.url)

    def connect():
        socket = f"{url.query['host']}/.s.PGSQL.{url.query.get('port', 5432)}"
        connection = pg8000.dbapi.connect(url.username, unix_sock=socket, database=url.database)
        connection.autocommit = autocommit
        return connection

    if shop.is_async:
        engine = create_async_engine(url.set(drivername="mysql+asyncmy"), connect_args={"autocommit": autocommit})
    else:
        engine = create_engine("postgresql+pg8000://", creator=connect)
    shop.engines.append(engine)
    return async_sessionmaker(engine) if shop.is_async else sessionmaker(engine)


@on_both
@pytest.mark.parametrize("batch", [None, *full(Batch(size=5))])
async def test_a_duplicate_is_skipped(shop, batch):
    async def deliver(*ids):
        shop.create_app()  # with a new broker, because the previous one would drop the duplicate
        shop.app.use_sessions(create_maker(shop))
        keyed = shop.app.topic("keyed", Order, key=lambda order: order.account)
        shop.add_handler(lambda order, session: session.add(Item(name=str(order.number))), keyed, batch=batch)

        async with working(shop.app), shop.app.dead_letters() as dead_letters:
            for message_id in ids:
                await keyed.publish(Order(number=int(message_id)), id=message_id)
            await eventually(lambda: shop.names() == sorted(ids))
            assert not await dead_letters.list()

    await deliver("1")
    await deliver("2", "1", "3")


@on_both
async def test_the_drivers_own_autocommit_is_refused(shop):
    maker = create_maker(shop, autocommit=True)

    def add(session):
        outbox.add(session, shop.orders, Order(number=1))
        with pytest.raises(TransactionRequired, match="autocommit mode"), session:
            session.flush()

    async with shop.app:
        await maker().run_sync(add) if shop.is_async else add(maker())

        shop.app.use_sessions(maker)
        with pytest.raises(ConfigurationError, match="autocommit mode"):
            await shop.transact(lambda session: None)

    assert shop.count("reliamq_outbox") == 0


@pytest.mark.full
@pytest.mark.parametrize(("driver", "kind"), [PG8000, ("asyncpg", "async")])
async def test_autocommit_that_is_left_on_in_the_pool_is_refused(shop):
    shop.app.use_sessions(shop.maker if shop.is_async else create_maker(shop))

    async with shop.app:
        connection = await shop.transact(lambda session: session.connection().connection.dbapi_connection)
        connection.autocommit = True

        with pytest.raises(TransactionRequired, match="autocommit mode"):
            await shop.transact(lambda session: outbox.add(session, shop.orders, Order(number=1)))


@pytest.mark.full
@on_pg8000
async def test_autocommit_with_an_explicit_begin_works(shop):
    shop.app.use_sessions(create_maker(shop, autocommit=True))
    event.listen(shop.engines[-1], "begin", lambda connection: connection.exec_driver_sql("BEGIN"))

    async with shop.running() as handle:
        assert await handle(lambda session: session.add(Item(name="a"))) is None

    assert shop.names() == ["a"]


@pytest.mark.full
@on_both
async def test_a_pending_id_is_an_integrity_error(shop):
    shop.app.use_sessions(create_maker(shop))

    def add(session):
        outbox.add(session, shop.orders, Order(number=1), id="same")

    async with shop.app:
        await shop.transact(add)
        with pytest.raises(IntegrityError, match="already pending"):
            await shop.transact(add)


@pytest.mark.full
@on_pg8000
async def test_a_transaction_that_has_ended_is_noticed(shop):
    shop.app.use_sessions(create_maker(shop))

    def select_schema(session):
        session.execute(text("SET LOCAL search_path = other"))

    def abort(session):
        with suppress(DBAPIError):
            session.execute(text("SELECT 1 / 0"))

    def fail_in_savepoint(session):
        session.begin_nested()
        session.execute(text("SELECT 1 / 0"))

    def commit_and_fail(session):
        session.connection().connection.cursor().execute("COMMIT")
        raise RuntimeError("after the commit")

    async with shop.running() as handle:
        assert await handle(select_schema) is None
        assert "is gone" in str(await handle(lambda session: session.connection().connection.rollback()))
        assert "is gone" in str(await handle(abort))
        assert "division by zero" in str(await handle(fail_in_savepoint))
        assert isinstance(await handle(commit_and_fail), DeadLetter)
