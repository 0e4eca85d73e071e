"""A transaction that has added a message and stays open does not delay the messages of other keys (O3, O6)."""

from datetime import timedelta

import anyio
import pytest
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import Reliamq, outbox
from reliamq.outbox import SqlOutboxStore
from reliamq.settings import Settings
from tests.support.databases import KINDS, MYSQL
from tests.support.outbox import Order, add, analyze, insert_now, orders, running
from tests.support.tiers import full
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
LEASE = timedelta(seconds=30)


@pytest.mark.parametrize("keep", [timedelta(0), timedelta(days=1)])
@pytest.mark.parametrize("database", KINDS[1:], indirect=True)  # SQLite has a single writer
async def test_rows_are_settled_while_another_transaction_has_an_uncommitted_message(
    engine: AsyncEngine, keep: timedelta
) -> None:
    await outbox.create_tables_async(engine, keep=bool(keep))
    store = SqlOutboxStore(engine, keep=keep)
    await add(engine, *((f"account {number}", number) for number in range(20)))
    async with AsyncSession(engine) as session, session.begin():
        outbox.add(session, orders, Order(account="open", number=0))
        await session.run_sync(insert_now)
        with anyio.fail_after(TIMEOUT_SECONDS):
            rows = await store.claim("relay", limit=100, lease=LEASE)
            assert rows
            await store.settle("relay", confirmed=rows, rejected=[])


async def test_claims_recover_after_the_lease_table_is_emptied(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    """Many test suites empty all tables between tests."""
    async with engine.begin() as connection:
        await connection.exec_driver_sql("DELETE FROM reliamq_outbox_lease")
    await add(engine, ("abc", 1))
    await store.claim("relay", limit=100, lease=LEASE)  # detects the missing rows
    assert len(await store.claim("relay", limit=100, lease=LEASE)) == 1


@pytest.mark.parametrize("database", [*full("psycopg"), MYSQL], indirect=True)
@pytest.mark.parametrize("is_analyzed", [False, True], ids=["new", "analyzed"])
@pytest.mark.parametrize("mode", ["plain", "kept", "delayed"])
async def test_other_keys_are_relayed(database, engine, tmp_path, mode, is_analyzed):
    keep = timedelta(days=1 if mode == "kept" else 0)
    app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db", database=database, outbox={"keep": keep}))
    orders = app.topic("orders", Order, key=lambda order: order.account)
    delay = timedelta(milliseconds=50) if mode == "delayed" else None
    sent = []
    received = set()

    @app.handler(orders, group="books", effects="repeatable")
    async def record(order: Order):
        received.add(order.number)

    async def publish(session, count):
        for _ in range(count):
            sent.append(len(sent))
            outbox.add(session, orders, Order(account="other", number=sent[-1]), delay=delay)
        await session.flush()

    async with app, running(app.run_relay, app.run_worker), AsyncSession(engine) as unfinished:
        for count in (1, 3, 10, 1, 2, 450, 30, 1):
            async with app.transaction() as session:
                await publish(session, count)
                outbox.add(unfinished, orders, Order(account="open", number=-1), delay=delay)
                await unfinished.run_sync(insert_now)
                await publish(session, count // 2)
                if is_analyzed and count == 3:
                    await analyze(engine, "reliamq_outbox_later" if delay else "reliamq_outbox")

            await eventually(lambda: received == set(sent), 40, describe=lambda: f"{len(received)} of {len(sent)}")
