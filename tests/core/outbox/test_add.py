"""A message joins the user's transaction (O1), and positions of a key follow its commits (O3)."""

from __future__ import annotations

import random
import sqlite3
from collections.abc import Sequence
from pathlib import Path

import anyio
import psycopg
import pytest
from sqlalchemy import Engine, Integer, String, create_engine, event, func, insert, make_url, select, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session, mapped_column

from reliamq import outbox
from reliamq.database import open_engine, open_sync_engine
from reliamq.outbox import OutboxMessage, SqlOutboxStore
from reliamq.outbox.key_locks import lock_number
from reliamq.spi import ConfigurationError, InvalidMessage, TooLarge, TransactionRequired
from reliamq.topics import Topic
from tests.support.connections import wait_for_blocked
from tests.support.databases import asyncpg_in_full, servers_in_full
from tests.support.outbox import (
    Base,
    Booking,
    Order,
    Recorder,
    add,
    drain,
    every_driver,
    insert_now,
    orders,
    relaying,
    unordered,
)
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = pytest.mark.anyio


async def ids(engine: AsyncEngine) -> Sequence[str]:
    async with AsyncSession(engine) as session:
        return (await session.scalars(select(OutboxMessage.message_id).order_by(OutboxMessage.position))).all()


async def bookings(engine: AsyncEngine) -> Sequence[int]:
    async with AsyncSession(engine) as session:
        return (await session.scalars(select(Booking.number))).all()


# --- sessions ---------------------------------------------------------------------------------------------------------


@every_driver
async def test_a_message_commits_with_the_business_change(engine: AsyncEngine) -> None:
    async with AsyncSession(engine) as session, session.begin():
        session.add(Booking(number=1))
        message_id = outbox.add(session, orders, Order(account="a", number=1), headers={"trace": "ü\x00"})

    assert await ids(engine) == [message_id]
    assert await bookings(engine) == [1]


async def test_a_message_rolls_back_with_the_business_change(engine: AsyncEngine) -> None:
    async with AsyncSession(engine) as session:
        session.add(Booking(number=1))
        outbox.add(session, orders, Order(account="a", number=1))
        await session.flush()
        await session.rollback()

    assert await ids(engine) == await bookings(engine) == []


@asyncpg_in_full
async def test_a_message_commits_and_rolls_back_with_its_savepoint(engine: AsyncEngine) -> None:
    async with AsyncSession(engine) as session, session.begin():
        kept = outbox.add(session, orders, Order(account="a", number=1))
        lost = await session.begin_nested()
        outbox.add(session, orders, Order(account="a", number=2))
        await session.flush()
        await lost.rollback()
        async with session.begin_nested():
            also_kept = outbox.add(session, orders, Order(account="a", number=3))

    assert await ids(engine) == [kept, also_kept]


def test_a_sync_session_commits_and_rolls_back_its_messages(sync_engine: Engine) -> None:
    with Session(sync_engine) as session:
        kept = outbox.add(session, orders, Order(account="a", number=1))
        session.commit()
        outbox.add(session, unordered, Order(account="a", number=2))
        session.flush()
        session.rollback()

        assert session.scalars(select(OutboxMessage.message_id)).all() == [kept]


@servers_in_full
def test_a_session_with_several_binds_uses_the_bind_of_the_outbox(sync_engine: Engine, tmp_path: Path) -> None:
    other = create_engine(f"sqlite:///{tmp_path}/other.db")
    with Session(binds={OutboxMessage: sync_engine, Booking: other}) as session:
        message_id = outbox.add(session, orders, Order(account="a", number=1))
        session.commit()
        assert session.scalars(select(OutboxMessage.message_id)).all() == [message_id]
    other.dispose()


@pytest.mark.full
@every_driver
async def test_many_messages_of_one_transaction_keep_the_order_in_which_they_were_added(engine: AsyncEngine) -> None:
    added = await add(engine, *(("a", number) for number in range(1_200)))

    assert await ids(engine) == added


@servers_in_full
async def test_adding_needs_no_connection_until_the_session_flushes(engine: AsyncEngine) -> None:
    async with AsyncSession(engine) as session:
        outbox.add(session, orders, Order(account="a", number=1))

        assert engine.pool.checkedout() == 0  # type: ignore[attr-defined]  # of a pool that queues


@servers_in_full
async def test_one_id_in_two_topics_is_two_messages(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    """Ids are unique per topic."""
    async with AsyncSession(engine) as session, session.begin():
        outbox.add(session, orders, Order(account="a", number=1), id="one")
        outbox.add(session, unordered, Order(account="a", number=2), id="one")
    async with AsyncSession(engine) as session, session.begin():
        outbox.add(session, orders, Order(account="a", number=3), id="two")
    async with AsyncSession(engine) as session, session.begin():
        outbox.add(session, unordered, Order(account="a", number=4), id="two")

    recorder = Recorder()
    await drain(store, recorder)
    stored = {(message.topic, message.id) for message in recorder.stored}
    assert stored == {(topic, id_) for topic in ("orders", "unordered") for id_ in ("one", "two")}


async def test_a_duplicate_id_rolls_back_the_whole_transaction(
    engine: AsyncEngine,
) -> None:
    async with AsyncSession(engine) as session, session.begin():
        outbox.add(session, orders, Order(account="a", number=1), id="one")

    with pytest.raises(IntegrityError):
        async with AsyncSession(engine) as session, session.begin():
            session.add(Booking(number=7))
            outbox.add(session, orders, Order(account="a", number=1), id="one")

    assert await bookings(engine) == []


@pytest.mark.parametrize("configured_on", ["engine", "options", "connection", "session"])
@servers_in_full
def test_an_autocommit_session_is_refused(sync_engine: Engine, configured_on: str) -> None:
    engine = sync_engine
    if configured_on == "engine":
        engine = create_engine(sync_engine.url, isolation_level="AUTOCOMMIT")
    elif configured_on == "options":
        engine = sync_engine.execution_options(isolation_level="AUTOCOMMIT")

    with pytest.raises(TransactionRequired, match="AUTOCOMMIT"):
        if configured_on == "connection":
            with sync_engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
                outbox.add(Session(connection), orders, Order(account="a", number=1))
        with Session(engine) as session:
            if configured_on == "session":
                session.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
            outbox.add(session, orders, Order(account="a", number=1))
            session.flush()  # the connection's isolation level is only known at the flush

    with Session(sync_engine) as session:
        assert session.scalar(select(func.count()).select_from(OutboxMessage)) == 0
    if engine is not sync_engine:
        engine.dispose()


AUTOCOMMIT_ARGUMENTS: dict[str, dict[str, object]] = {
    "sqlite": {"isolation_level": None},
    "postgresql": {"autocommit": True},
    "mysql": {"autocommit": True},
}


async def test_a_session_on_an_autocommit_driver_is_refused(engine: AsyncEngine) -> None:
    """O1"""
    own = create_async_engine(engine.url, connect_args=AUTOCOMMIT_ARGUMENTS[engine.dialect.name])
    async with AsyncSession(own) as session:
        with pytest.raises(TransactionRequired, match="begin a transaction"):
            await session.run_sync(_add_and_flush)
        await session.rollback()
    await own.dispose()

    assert await ids(engine) == []


@servers_in_full
def test_a_sync_session_on_an_autocommit_driver_is_refused(sync_engine: Engine) -> None:
    """O1"""
    own = create_engine(sync_engine.url, connect_args=AUTOCOMMIT_ARGUMENTS[sync_engine.dialect.name])
    with Session(own) as session:
        with pytest.raises(TransactionRequired, match="begin a transaction"):
            _add_and_flush(session)
        session.rollback()
    own.dispose()

    with Session(sync_engine) as session:
        assert session.scalar(select(func.count()).select_from(OutboxMessage)) == 0


def _add_and_flush(session: Session) -> None:
    outbox.add(session, orders, Order(account="a", number=1))
    session.flush()


def test_an_autocommit_driver_is_accepted_if_sqlalchemy_emits_begin(sqlite_file: str) -> None:
    """O1"""
    engine = create_engine(f"sqlite:///{sqlite_file}", connect_args={"isolation_level": None})
    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
    with Session(engine) as session:
        _add_and_flush(session)
        session.rollback()
        assert session.scalar(select(func.count()).select_from(OutboxMessage)) == 0
    engine.dispose()


# --- bulk inserts -----------------------------------------------------------------------------------------------------


@asyncpg_in_full
async def test_add_all_keeps_the_order(engine: AsyncEngine) -> None:
    async with AsyncSession(engine) as session, session.begin():
        added = outbox.add_all(session, orders, (Order(account="a", number=number) for number in range(300)))

    assert await ids(engine) == added


@servers_in_full
async def test_add_all_adds_nothing_if_one_model_is_invalid(engine: AsyncEngine) -> None:
    async with AsyncSession(engine) as session, session.begin():
        with pytest.raises(InvalidMessage, match="UnknownOrder"):
            outbox.add_all(session, orders, [Order(account="a", number=1), UnknownOrder(account="a", number=2)])

    assert await ids(engine) == []


@pytest.mark.soak
async def test_a_transaction_with_thousands_of_keys_does_not_fill_the_lock_table(postgresql_url: str) -> None:
    """By default, PostgreSQL's lock table has 6,400 entries."""
    async with open_engine(postgresql_url) as engine:
        await outbox.create_tables_async(engine)
        async with AsyncSession(engine) as first, AsyncSession(engine) as other:
            for session in (first, other):
                prefix = "abcdefghij" if session is first else "klmnopqrst"
                outbox.add_all(session, orders, (Order(account=f"{prefix}{number}", number=1) for number in range(200)))
                await session.flush()
                await session.commit()
                outbox.add_all(session, orders, (Order(account=f"{prefix}-{n}", number=1) for n in range(8_000)))
                await session.run_sync(insert_now)
                locks = await session.scalar(text("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'"))
                assert locks == 256
                await session.commit()


@pytest.mark.parametrize("bulk_first", [True, False])
@pytest.mark.full
async def test_a_bulk_and_a_single_add_of_one_key_wait_for_each_other(postgresql_url: str, bulk_first: bool) -> None:
    """O3: positions follow commits, whichever kind of lock each takes."""
    bulk = [Order(account=f"k{number}", number=1) for number in range(2_000)]
    single = [Order(account="k7", number=2)]
    async with open_engine(postgresql_url) as engine:
        await outbox.create_tables_async(engine)
        first, second = (bulk, single) if bulk_first else (single, bulk)
        async with AsyncSession(engine) as holder, AsyncSession(engine) as waiter:
            outbox.add_all(holder, orders, first)
            await holder.run_sync(insert_now)
            outbox.add_all(waiter, orders, second)
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(waiter.commit)
                await wait_for_blocked(engine)
                await holder.commit()
        async with AsyncSession(engine) as session:
            of_key = select(OutboxMessage.body).where(OutboxMessage.key == b"k7").order_by(OutboxMessage.position)
            bodies = (await session.scalars(of_key)).all()
        numbers = [Order.model_validate_json(body).number for body in bodies]
        assert numbers == ([1, 2] if bulk_first else [2, 1])


class Shop(DeclarativeBase):
    """The application's tables."""


class Aggregate(Shop):
    """SQLAlchemy flushes unrelated classes in the order of their module names."""

    __module__ = "app.models"
    __tablename__ = "aggregate"
    name = mapped_column(String(20), primary_key=True)
    version = mapped_column(Integer)


class Basket(Shop):
    __module__ = "shop.models"
    __tablename__ = "basket"
    name = mapped_column(String(20), primary_key=True)
    version = mapped_column(Integer)


@pytest.mark.parametrize("kind", [Aggregate, Basket])
@pytest.mark.full
async def test_updating_a_row_and_adding_messages_for_its_key_does_not_deadlock(
    postgresql_url: str, kind: type[Aggregate | Basket]
) -> None:
    """The lock order must not depend on the number of messages, or on whether the row was already locked."""
    async with open_engine(postgresql_url) as engine:
        await outbox.create_tables_async(engine)
        async with engine.begin() as connection:
            await connection.run_sync(Shop.metadata.create_all)
            await connection.execute(insert(kind).values(name="a", version=0))

        async def change(messages: int, locked: bool) -> None:
            async with AsyncSession(engine) as session, session.begin():
                row = await session.get_one(kind, "a", with_for_update=locked)
                row.version += 1
                outbox.add_all(session, orders, [Order(account="a", number=1)] * messages)

        with anyio.fail_after(TIMEOUT_SECONDS):
            for _ in range(20):
                async with anyio.create_task_group() as tasks:
                    for messages in (1, 2, 1, 2):
                        for locked in (False, True):
                            tasks.start_soon(change, messages, locked)


async def test_a_message_added_during_a_flush_is_sent_in_commit_order(postgresql_url: str) -> None:
    """Applications do this to turn domain events into messages."""
    async with open_engine(postgresql_url) as engine:
        await outbox.create_tables_async(engine)
        async with engine.begin() as connection:
            await connection.run_sync(Base.metadata.create_all)

        class Publishing(Session):
            """Adds a message for each new booking."""

        @event.listens_for(Publishing, "before_flush")
        def publish(session: Session, _context: object, _instances: object) -> None:
            for booking in [row for row in session.new if isinstance(row, Booking)]:
                outbox.add(session, orders, Order(account="a", number=booking.number))

        async with AsyncSession(engine, sync_session_class=Publishing) as first:
            first.add(Booking(number=1))
            await first.flush()
            async with AsyncSession(engine, sync_session_class=Publishing) as second:
                second.add(Booking(number=2))
                with anyio.fail_after(TIMEOUT_SECONDS):
                    await second.commit()
            await first.commit()

        recorder = Recorder()
        await drain(SqlOutboxStore(engine), recorder)
    assert recorder.numbers("a") == [2, 1]


def test_a_session_that_binds_the_outbox_by_its_table_is_checked_on_that_database(tmp_path: Path) -> None:
    other = create_engine(f"sqlite:///{tmp_path}/a.db")
    autocommit_engine = create_engine(f"sqlite:///{tmp_path}/b.db", isolation_level="AUTOCOMMIT")
    outbox.create_tables(autocommit_engine)
    with (
        Session(other, binds={OutboxMessage.__table__: autocommit_engine}) as session,
        pytest.raises(TransactionRequired),
    ):
        outbox.add(session, orders, Order(account="a", number=1))
    with Session(binds={OutboxMessage.__table__: other}) as session:
        outbox.create_tables(other)
        outbox.add(session, orders, Order(account="a", number=1))
        session.commit()
        assert session.scalar(select(func.count()).select_from(OutboxMessage)) == 1
    for engine in (other, autocommit_engine):
        engine.dispose()


def test_a_key_with_the_lowest_lock_number_can_be_added(postgresql_url: str) -> None:
    """A client-side cursor inlines it as a minus sign and a number that overflows an integer."""
    key = "127JS9u"
    assert lock_number("orders", key.encode()) == -(2**31)
    with open_sync_engine(postgresql_url) as engine:
        outbox.create_tables(engine)
    url = make_url(postgresql_url).set(drivername="postgresql").render_as_string(hide_password=False)
    with psycopg.connect(url, cursor_factory=psycopg.ClientCursor) as connection:
        outbox.insert(connection, orders, Order(account=key, number=1))
        assert connection.execute("SELECT count(*) FROM reliamq_outbox").fetchone() == (1,)


# --- invalid messages -------------------------------------------------------------------------------------------------


class UnknownOrder(Order):
    """A model that the topic does not know."""


@servers_in_full
async def test_an_invalid_message_is_refused_without_aborting_the_transaction(engine: AsyncEngine) -> None:
    small = Topic("small", Order, max_message_bytes=20)
    numbered = Topic("numbered", Order, key=lambda order: order.number / 2)  # type: ignore[arg-type,return-value]
    async with AsyncSession(engine) as session, session.begin():
        session.add(Booking(number=1))
        with pytest.raises(TooLarge, match="20"):
            outbox.add(session, small, Order(account="a" * 100, number=1))
        with pytest.raises(InvalidMessage, match="UnknownOrder"):
            outbox.add(session, orders, UnknownOrder(account="a", number=1))
        with pytest.raises(InvalidMessage, match="key"):
            outbox.add(session, numbered, Order(account="a", number=1))
        with pytest.raises(InvalidMessage, match="id"):
            outbox.add(session, orders, Order(account="a", number=1), id="x" * 201)
        with pytest.raises(InvalidMessage, match="id"):
            outbox.add(session, orders, Order(account="a", number=1), id="a\x00b")

    assert await ids(engine) == []
    assert await bookings(engine) == [1]


# --- DB-API connections -----------------------------------------------------------------------------------------------


@pytest.fixture
def sqlite_file(tmp_path: Path) -> str:
    file = f"{tmp_path}/plain.db"
    engine = create_engine(f"sqlite:///{file}")
    outbox.create_tables(engine)
    Base.metadata.create_all(engine)
    engine.dispose()
    return file


async def test_a_message_joins_the_transaction_of_a_sqlite3_connection(sqlite_file: str) -> None:
    connection = sqlite3.connect(sqlite_file)
    connection.execute("INSERT INTO booking VALUES (1)")
    kept = outbox.insert(connection, orders, Order(account="a", number=1), headers={"h": "ü"})
    connection.commit()
    outbox.insert(connection, orders, Order(account="a", number=2))
    connection.rollback()
    connection.close()

    sent = await _sent(f"sqlite:///{sqlite_file}")
    assert sent == [(kept, "a", 1, {"h": "ü"})]


async def test_a_message_joins_the_transaction_of_a_psycopg_connection(postgresql_url: str) -> None:
    engine = create_engine(postgresql_url.replace("postgresql:", "postgresql+psycopg:"))
    outbox.create_tables(engine)
    engine.dispose()
    with psycopg.connect(postgresql_url) as connection:
        kept = outbox.insert(connection, orders, Order(account="a", number=1), headers={"h": "ü"})
        connection.commit()
        outbox.insert(connection, orders, Order(account="a", number=2))
        connection.rollback()

    assert await _sent(postgresql_url) == [(kept, "a", 1, {"h": "ü"})]


async def _sent(url: str) -> list[tuple[str, str, int, dict[str, str]]]:
    recorder = Recorder()
    async with open_engine(url) as engine:
        await drain(SqlOutboxStore(engine), recorder)
    bodies = [Order.model_validate_json(message.body) for message in recorder.stored]
    return [
        (message.id, body.account, body.number, dict(message.headers))
        for message, body in zip(recorder.stored, bodies, strict=True)
    ]


def test_an_autocommit_sqlite3_connection_needs_an_explicit_transaction(sqlite_file: str) -> None:
    connection = sqlite3.connect(sqlite_file, isolation_level=None)
    with pytest.raises(TransactionRequired, match="begin a transaction"):
        outbox.insert(connection, orders, Order(account="a", number=1))

    connection.execute("BEGIN")
    outbox.insert(connection, orders, Order(account="a", number=1))
    connection.execute("ROLLBACK")

    assert connection.execute("SELECT count(*) FROM reliamq_outbox").fetchone() == (0,)
    connection.close()


def test_an_autocommit_psycopg_connection_needs_an_explicit_transaction(postgresql_url: str) -> None:
    engine = create_engine(postgresql_url.replace("postgresql:", "postgresql+psycopg:"))
    outbox.create_tables(engine)
    engine.dispose()
    with psycopg.connect(postgresql_url, autocommit=True) as connection:
        with pytest.raises(TransactionRequired, match="begin a transaction"):
            outbox.insert(connection, orders, Order(account="a", number=1))
        with connection.transaction():
            outbox.insert(connection, orders, Order(account="a", number=1))
        assert connection.execute("SELECT count(*) FROM reliamq_outbox").fetchone() == (1,)


class CustomConnection(sqlite3.Connection):
    """A user's subclass."""


async def test_the_error_for_an_unknown_or_async_connection_names_the_fix(
    sqlite_file: str, postgresql_url: str
) -> None:
    own = sqlite3.connect(sqlite_file, factory=CustomConnection)
    outbox.insert(own, orders, Order(account="a", number=1))
    own.close()

    async with await psycopg.AsyncConnection.connect(postgresql_url) as connection:
        with pytest.raises(ConfigurationError, match="insert_async"):
            outbox.insert(connection, orders, Order(account="a", number=1))
    with pytest.raises(ConfigurationError, match=r"outbox\.add"):
        outbox.insert(object(), orders, Order(account="a", number=1))


# --- commit order -----------------------------------------------------------------------------------------------------


@asyncpg_in_full
async def test_concurrent_transactions_of_one_key_are_sent_in_the_order_of_their_commits(
    engine: AsyncEngine, store: SqlOutboxStore
) -> None:
    committed: dict[str, list[int]] = {"a": [], "b": []}
    rng = random.Random(7)
    lock = anyio.Lock()  # makes committing and recording one step
    recorder = Recorder()

    async def book(account: str, number: int) -> None:
        async with AsyncSession(engine) as session:
            outbox.add(session, orders, Order(account=account, number=number))
            await session.flush()
            await anyio.sleep(rng.uniform(0, 0.01))  # gives other transactions a chance to overtake
            if number % 7 == 0:
                await session.rollback()
                return
            async with lock:
                await session.commit()
                committed[account].append(number)

    # The relay runs beside the writers, so it would send a row whose predecessor has not committed yet.
    async with relaying(store, recorder), anyio.create_task_group() as writers:
        for number in range(60):
            writers.start_soon(book, "ab"[number % 2], number)
    await drain(store, recorder)

    assert recorder.numbers("a") == committed["a"]
    assert recorder.numbers("b") == committed["b"]
    assert len(committed["a"]) + len(committed["b"]) == 60 - 9
