"""A handler, a provider or a transaction that names a subclass of a session gets that class."""

import pytest
import sqlmodel
from sqlalchemy import insert
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, sessionmaker
from sqlmodel.ext.asyncio.session import AsyncSession as AsyncModelSession

from reliamq import Backoff, ConfigurationError, Delivery, outbox
from reliamq.spi import HandlerSignatureError, TransactionRequired
from tests.core.sessions.conftest import Item, Shop, save
from tests.support.local_app import QUICK, Order, working
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


class Repository:
    def __init__(self, session: sqlmodel.Session):
        self.session = session


class ReportingSession(Session):
    pass


async def test_sqlmodel_sessions_work_in_handlers_providers_and_transactions(shop):
    app = shop.app
    app.provide(Repository, Repository)
    query = sqlmodel.select(Item).where(Item.name == "block")

    @app.handler(shop.orders, group="threads", effects="transaction")
    def in_thread(order: Order, session: Session, repository: Repository):
        assert repository.session is session
        session.add(Item(name=f"thread after {repository.session.exec(query).one().name}"))

    @app.handler(shop.orders, group="tasks", effects="transaction")
    async def in_task(order: Order, session: AsyncModelSession):
        session.add(Item(name=f"task after {(await session.exec(query)).one().name}"))

    async with working(app):
        async with app.transaction(AsyncModelSession) as session:
            assert (await session.exec(query)).all() == []
            session.add(Item(name="block"))
            outbox.add(session, shop.orders, Order(number=2))

        await shop.orders.publish(Order(number=1))
        await eventually(lambda: len(shop.names()) == 3)

    assert shop.names() == ["block", "task after block", "thread after block"]
    assert (shop.count("reliamq_processed"), shop.count("reliamq_outbox")) == (2, 1)


async def test_a_schedule_that_takes_a_subclass_is_transactional(shop):
    @shop.app.every("0 * * * *")
    def hourly(session: sqlmodel.Session): ...

    assert [handler.effects for handler in shop.app.handlers] == ["transaction"]


async def test_unrelated_classes_cannot_share_a_transaction(shop):
    def handle(order: Order, first: sqlmodel.Session, second: ReportingSession): ...

    with pytest.raises(HandlerSignatureError, match="a handler has one transaction"):
        shop.app.handler(shop.orders, group="g", effects="transaction")(handle)


@pytest.mark.parametrize("driver", ["psycopg"])
async def test_a_provided_session_in_place_of_the_transactions_own_cannot_write_to_that_database(shop, tmp_path):
    other = Shop(f"sqlite:///{tmp_path}/other.db", "sync")

    def open_session(order: Order):
        return sqlmodel.Session(other.observer if order.number else shop.engine)

    shop.app.provide(sqlmodel.Session, open_session)

    @shop.app.handler(shop.orders, group="g", effects="transaction", retry=Backoff(attempts=1))
    def handle(order: Order, session: sqlmodel.Session):
        with session:
            save(session, "a")

    async with working(shop.app), shop.app.dead_letters() as dead_letters:
        for number in range(2):
            await shop.orders.publish(Order(number=number))
        assert await eventually(other.names) == ["a"]
        (record,) = await eventually(dead_letters.list)

    assert "second connection" in record.reason
    assert shop.names() == []


@pytest.mark.parametrize(("driver", "kind"), [("asyncpg", "async")])
@pytest.mark.parametrize("variant", ["new", *full("shared", "binds")])
async def test_a_provided_async_session_cannot_repeat_an_effect(shop, variant):
    options = {"binds": {Item: shop.engine}} if variant == "binds" else {"bind": shop.engine}
    sessions = [AsyncModelSession(**options)]

    def open_session(order: Order):
        sessions.append(AsyncModelSession(**options))
        return sessions[-1]

    shop.app.provide(AsyncModelSession, sessions[0] if variant == "shared" else open_session)

    @shop.app.handler(shop.orders, group="g", effects="transaction", retry=QUICK)
    async def handle(order: Order, delivery: Delivery, session: AsyncModelSession):
        await session.exec(insert(Item).values(name=f"attempt {delivery.attempt}"))
        await session.commit()
        raise RuntimeError("fails after its commit")

    async with working(shop.app), shop.app.dead_letters() as dead_letters:
        await shop.orders.publish(Order(number=1))
        (record,) = await eventually(dead_letters.list)
    for session in sessions:
        await session.close()

    assert shop.names() == []
    assert "second connection" in record.reason


async def test_a_class_cannot_be_provided_after_a_handler_has_taken_it(shop):
    @shop.app.handler(shop.orders, group="g", effects="transaction")
    def handle(order: Order, session: ReportingSession): ...

    with pytest.raises(ConfigurationError, match="provide that class before"):
        shop.app.provide(ReportingSession, ReportingSession())


async def test_a_provided_session_beside_the_transactions_own_is_still_provided(shop, caplog):
    reporting = ReportingSession()
    shop.app.provide(ReportingSession, reporting)

    @shop.app.handler(shop.orders, group="g", effects="transaction")
    def handle(order: Order, session: Session, reports: ReportingSession):
        session.add(Item(name=str(reports is reporting)))

    async with working(shop.app):
        await shop.orders.publish(Order(number=1))
        assert await eventually(shop.names) == ["True"]
    assert "parameter 'reports'" in caplog.text


@pytest.mark.parametrize(
    ("session_class", "fix"),
    [(sqlmodel.Session, "give the sessionmaker class_="), (AsyncSession, "with an async_sessionmaker")],
)
async def test_a_class_that_the_sessionmaker_does_not_create_is_refused(shop, session_class, fix):
    def in_thread(order: Order, session: session_class): ...
    async def in_task(order: Order, session: session_class): ...

    handler = in_task if session_class is AsyncSession else in_thread
    shop.app.handler(shop.orders, group="g", effects="transaction")(handler)
    shop.app.use_sessions(shop.maker)

    with pytest.raises(ConfigurationError, match=fix):
        await shop.app.__aenter__()


async def test_a_commit_method_that_hides_its_failure_does_not_acknowledge_the_message(shop):
    class ForgivingSession(Session):
        def commit(self):
            try:
                self.add(Item(name="added by commit"))
                super().commit()
            except Exception:
                self.rollback()

    shop.app.use_sessions(sessionmaker(shop.engine, class_=ForgivingSession))
    async with shop.running() as handle:
        assert await handle(lambda session: None) is None
        error = await handle(lambda session: None)

    assert isinstance(error, TransactionRequired)
    assert "ForgivingSession returned without committing" in str(error)
    assert shop.names() == ["added by commit"]
