"""`app.transaction()` inserts a single pending message without a flush."""

import uuid

import anyio
import pytest
from sqlalchemy import event, func, insert, select
from sqlalchemy.exc import IntegrityError

from reliamq import Reliamq, Settings, outbox
from reliamq.outbox import OutboxMessage
from reliamq.outbox.wakeup import register_wakeup
from tests.support.connections import wait_for_blocked
from tests.support.databases import servers_in_full
from tests.support.outbox import Booking, Order, orders, unordered
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = pytest.mark.anyio
ORDER = Order(account="a", number=1)


@pytest.fixture
async def app(engine):
    url = engine.url.render_as_string(hide_password=False)
    async with Reliamq(Settings(broker=f"memory://{uuid.uuid4().hex}", database=url, durability="development")) as app:
        yield app


async def select_all(engine, *columns):
    async with engine.connect() as connection:
        return (await connection.execute(select(*columns).order_by(OutboxMessage.position))).all()


@pytest.mark.parametrize("topic", [orders, unordered], ids=["key", "no key"])
@servers_in_full
async def test_the_row_equals_that_of_a_flush_and_wakes_the_relay(app, engine, topic):
    flushes = []

    with register_wakeup() as wakeup, anyio.fail_after(TIMEOUT_SECONDS):
        async with app.transaction() as session:
            event.listen(session.sync_session, "after_flush", lambda *_: flushes.append(True))
            outbox.add(session, topic, ORDER, id="direct", headers={"h": "ü"})
        await wakeup.wait()

    async with app.transaction() as session:
        session.add(Booking(number=1))
        outbox.add(session, topic, ORDER, id="flushed", headers={"h": "ü"})

    varying = {"position", "message_id", "time", "created_at", "bucket" if topic is unordered else ""}
    columns = [column for column in OutboxMessage.__table__.c if column.name not in varying]
    direct, flushed = await select_all(engine, *columns)
    assert direct == flushed
    assert not flushes


@servers_in_full
async def test_an_error_rolls_back_the_business_change(app, engine):
    async with app.transaction() as session:
        outbox.add(session, orders, ORDER, id="one")

    with pytest.raises(IntegrityError, match="already pending"):
        async with app.transaction() as session:
            await session.execute(insert(Booking).values(number=1))
            outbox.add(session, orders, ORDER, id="one")

    async with app.transaction() as session:
        assert await session.scalar(select(func.count()).select_from(Booking)) == 0


@servers_in_full
async def test_a_message_that_a_commit_listener_adds_follows_it(app, engine):
    async with app.transaction() as session:
        event.listen(session.sync_session, "before_commit", lambda _: outbox.add(session, orders, ORDER, id="second"))
        outbox.add(session, orders, ORDER, id="first")

    assert await select_all(engine, OutboxMessage.message_id) == [("first",), ("second",)]


@pytest.mark.parametrize("database", ["psycopg"], indirect=True)
async def test_the_insert_waits_for_the_lock_of_its_key(app, engine):
    """O3"""

    async def add_second():
        async with app.transaction() as session:
            outbox.add(session, orders, ORDER, id="second")

    async with anyio.create_task_group() as tasks, app.transaction() as holder:
        outbox.add(holder, orders, ORDER, id="first")
        await holder.flush()
        tasks.start_soon(add_second)
        await wait_for_blocked(engine)
        outbox.add(holder, orders, ORDER, id="also first")

    assert await select_all(engine, OutboxMessage.message_id) == [("first",), ("also first",), ("second",)]
