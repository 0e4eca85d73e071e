"""A transaction that has added a message and stays open does not delay the messages of other keys."""

from datetime import timedelta

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq, outbox
from reliamq.settings import Settings
from tests.support.databases import MYSQL
from tests.support.outbox import Order, analyze, running
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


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
                await unfinished.flush()
                await publish(session, count // 2)
                if is_analyzed and count == 3:
                    await analyze(engine, "reliamq_outbox_later" if delay else "reliamq_outbox")

            await eventually(lambda: received == set(sent), 40, describe=lambda: f"{len(received)} of {len(sent)}")
