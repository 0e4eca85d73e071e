"""Key locks add no deadlock, and a message whose INSERT waits for the commit still shares its transaction's fate."""

import random
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest
from sqlalchemy import delete, event, insert, select, text, update
from sqlalchemy.exc import IntegrityError, OperationalError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, sessionmaker

from reliamq import outbox
from reliamq.outbox import OutboxMessage
from tests.support.databases import MYSQL
from tests.support.outbox import Booking, Order, orders, unordered
from tests.support.tiers import full
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import wait_until

pytestmark = pytest.mark.anyio

on_servers = pytest.mark.parametrize("database", ["psycopg", MYSQL], indirect=True)
on_postgresql = pytest.mark.parametrize("database", ["psycopg"], indirect=True)
on_mysql = pytest.mark.parametrize("database", [MYSQL], indirect=True)

WAITING = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


def add(session, number, account="a", **options):
    outbox.add(session, orders, Order(account=account, number=number), **options)


def stored(engine, topic=orders):
    query = select(OutboxMessage.body).where(OutboxMessage.topic == topic.name).order_by(OutboxMessage.position)
    with engine.connect() as connection:
        return [Order.model_validate_json(body).number for body in connection.scalars(query)]


def bookings(engine):
    with engine.connect() as connection:
        return sorted(connection.scalars(select(Booking.number)))


def run_together(*functions):
    """Call each function in a thread, with a function that waits for all of them."""
    barrier = Barrier(len(functions), timeout=TIMEOUT_SECONDS)
    with ThreadPoolExecutor(len(functions)) as threads:
        for future in [threads.submit(function, barrier.wait) for function in functions]:
            future.result()


def wait_for_lock(engine):
    def is_waiting():
        with engine.connect() as connection:
            return connection.scalar(text(WAITING))

    wait_until(is_waiting)


@on_servers
@pytest.mark.parametrize("style", ["autoflush", "savepoints", "listener", "ignore_duplicate", "connection"])
def test_transactions_that_add_the_same_keys_in_opposite_orders_both_commit(sync_engine, style):
    sessions = sessionmaker(sync_engine)

    if style == "listener":

        @event.listens_for(sessions, "before_flush")
        def publish(session, *_):
            for booking in [row for row in session.new if isinstance(row, Booking)]:
                add(session, booking.number, "ab"[booking.number % 2])

    def book(session, number):
        session.add(Booking(number=number))
        if style != "listener":
            options = {"id": str(number), "ignore_duplicate": True} if style == "ignore_duplicate" else {}
            add(session, number, "ab"[number % 2], **options)

        if style == "savepoints":
            session.begin_nested().commit()
        session.get(Booking, -1)

    def job(first, second):
        def work(session, wait):
            book(session, first)
            wait()
            book(session, second)

        def run(wait):
            if style == "connection":
                with sync_engine.begin() as connection, Session(connection) as session:
                    work(session, wait)
            else:
                with sessions.begin() as session:
                    work(session, wait)

        return run

    run_together(job(0, 1), job(3, 2))

    assert stored(sync_engine) in ([0, 1, 3, 2], [3, 2, 0, 1])


@on_mysql
def test_jobs_that_share_no_row_and_no_key_never_deadlock(sync_engine):
    """Different keys share a lock on MySQL."""

    def job(start):
        def run(wait):
            for batch in range(start, start + 750, 30):
                wait()
                with Session(sync_engine) as session, session.begin():
                    for number in range(batch, batch + 30):
                        session.execute(insert(Booking).values(number=number))
                        add(session, number, str(number))
                        session.flush()

        return run

    run_together(*map(job, range(0, 3000, 750)))

    assert sorted(stored(sync_engine)) == list(range(3000))


@on_servers
def test_a_key_is_not_held_while_its_transaction_waits_for_a_row(sync_engine):
    with sync_engine.begin() as connection:
        connection.execute(insert(Booking).values(number=1))

    def add_first(wait):
        with Session(sync_engine) as session, session.begin():
            add(session, 2)
            session.flush()
            wait()
            session.get(Booking, 1, with_for_update=True)

    def lock_first(wait):
        with Session(sync_engine) as session, session.begin():
            session.get(Booking, 1, with_for_update=True)
            wait()
            add(session, 1)

    run_together(add_first, lock_first)

    assert stored(sync_engine) == [1, 2]


@on_postgresql
def test_a_key_is_not_held_while_a_deferred_foreign_key_waits_for_a_row(sync_engine):
    with sync_engine.begin() as connection:
        connection.execute(insert(Booking).values(number=1))
        connection.execute(text("CREATE TABLE line (booking int REFERENCES booking DEFERRABLE INITIALLY DEFERRED)"))

    def add_line(wait):
        with Session(sync_engine) as session, session.begin():
            wait()
            session.execute(text("INSERT INTO line VALUES (1)"))
            add(session, 2)
            session.flush()

    def lock_booking(wait):
        with Session(sync_engine) as session, session.begin():
            session.get(Booking, 1, with_for_update=True)
            wait()
            wait_for_lock(sync_engine)
            add(session, 1)

    run_together(add_line, lock_booking)

    assert stored(sync_engine) == [1, 2]


@on_postgresql
def test_a_commit_waits_for_a_producer_that_locked_the_key_at_its_insert(sync_engine):
    """Version 0.4 does that for every message."""

    def deferring(wait):
        with Session(sync_engine) as session, session.begin():
            add(session, 2)
            session.flush()
            wait()
            wait()

    def inserting(wait):
        wait()
        with sync_engine.begin() as connection:
            outbox.insert(connection.connection.driver_connection, orders, Order(account="a", number=1))
            wait()
            wait_for_lock(sync_engine)

    run_together(deferring, inserting)

    assert stored(sync_engine) == [1, 2]


@pytest.mark.parametrize("database", ["psycopg", *full("asyncpg"), MYSQL], indirect=True)
@pytest.mark.parametrize("memory", ["ample", "scarce"])
async def test_any_sequence_of_operations_stores_the_messages_whose_bookings_survive(engine, memory, monkeypatch):
    if memory == "scarce":
        monkeypatch.setattr("reliamq.outbox.deferral.rows.MAX_BYTES", 5000)

    def run(session, generator):
        savepoints = []
        for number in range(1, 30):
            session.add(Booking(number=number))
            options = generator.choice([{}, {}, {}, {"id": str(number)}, {"id": str(number), "ignore_duplicate": True}])
            add(session, number, **options)
            outbox.add(session, unordered, Order(account="a", number=number))

            match generator.choice(["flush", "flush", "nest", "nest", "release", "undo", "read", "text", "end", ""]):
                case "flush":
                    session.flush()
                case "nest":
                    savepoints.append(session.begin_nested())
                case "release" if savepoints:
                    savepoints.pop().commit()
                case "undo" if savepoints:
                    savepoints.pop().rollback()
                case "read":
                    assert numbers_in(session) == sorted(session.scalars(select(Booking.number)))
                case "text":
                    session.flush()
                    session.execute(text("SAVEPOINT own"))
                    add(session, -number)
                    session.flush()
                    session.execute(text("/* undo */ rollback to savepoint OWN"))
                case "end":
                    generator.choice([session.commit, session.rollback])()
                    savepoints.clear()
        session.commit()

        assert numbers_in(session) == sorted(session.scalars(select(Booking.number)))
        session.execute(delete(Booking))
        session.execute(delete(OutboxMessage.__table__))
        session.commit()

    def numbers_in(session):
        query = select(OutboxMessage.body).where(OutboxMessage.topic == orders.name).order_by(OutboxMessage.position)
        return [Order.model_validate_json(body).number for body in session.scalars(query)]

    for seed in range(15):
        async with AsyncSession(engine) as session:
            await session.run_sync(run, random.Random(seed))


ENDINGS = {
    "connection": lambda session, command: getattr(session.connection(), command)(),
    "driver": lambda session, command: getattr(session.connection().connection, command)(),
    "text": lambda session, command: session.execute(text(command)),
}


@on_servers
@pytest.mark.parametrize("ending", ENDINGS)
def test_a_flushed_message_follows_a_commit_or_rollback_that_bypasses_the_session(sync_engine, ending):
    with Session(sync_engine) as session:
        add(session, 1)
        session.flush()
        ENDINGS[ending](session, "commit")

    with Session(sync_engine) as session:
        add(session, 2)
        session.flush()
        ENDINGS[ending](session, "rollback")
        if ending != "connection":
            session.commit()

    assert stored(sync_engine) == [1]


@on_servers
def test_a_flush_still_reports_a_duplicate_id(sync_engine):
    with Session(sync_engine) as session, session.begin():
        add(session, 1, id="one")

    with Session(sync_engine) as session, session.begin():
        add(session, 2)
        with pytest.raises(IntegrityError, match="already pending"), session.begin_nested():
            add(session, 3, id="one")
        add(session, 4)

    assert stored(sync_engine) == [1, 2, 4]


@on_servers
def test_a_commit_that_cannot_lock_its_keys_commits_nothing(sync_engine):
    is_postgresql = sync_engine.dialect.name == "postgresql"

    with sync_engine.begin() as holder, sync_engine.connect() as connection, Session(connection) as session:
        outbox.insert(holder.connection.driver_connection, orders, Order(account="a", number=1))
        session.execute(text("SET lock_timeout = 10" if is_postgresql else "SET innodb_lock_wait_timeout = 1"))
        session.add(Booking(number=2))
        add(session, 2)
        session.flush()

        with pytest.raises(OperationalError):
            session.commit()
        session.rollback()

        session.add(Booking(number=3))
        session.commit()

    assert (stored(sync_engine), bookings(sync_engine)) == ([1], [3])


@on_mysql
def test_a_caught_deadlock_discards_the_earlier_messages_with_the_earlier_rows(sync_engine):
    with sync_engine.begin() as connection:
        connection.execute(insert(Booking), [{"number": 1}, {"number": 2}])

    def job(own, other):
        def run(wait):
            with Session(sync_engine) as session, session.begin():
                session.add(Booking(number=10 * own))
                add(session, 10 * own)
                session.execute(update(Booking).filter_by(number=own).values(number=own))
                wait()
                try:
                    session.execute(update(Booking).filter_by(number=other).values(number=other))
                except OperationalError:
                    pass

        return run

    run_together(job(1, 2), job(2, 1))

    assert stored(sync_engine) == bookings(sync_engine)[2:] != [10, 20]


@on_postgresql
@pytest.mark.parametrize("switch", ["SET LOCAL search_path = other", "SELECT set_config('search_path', 'other', true)"])
def test_a_message_goes_to_the_schema_that_was_selected_at_its_flush(sync_engine, switch):
    with Session(sync_engine) as session, session.begin():
        add(session, 1)
        session.flush()
        session.execute(text(switch))

    with Session(sync_engine) as session, session.begin():
        add(session, 2)
        session.flush()
        session.connection().execution_options(schema_translate_map={None: "other"})

    assert stored(sync_engine) == [1, 2]
