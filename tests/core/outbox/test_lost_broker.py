"""After a broker loses confirmed messages, a replay results in exactly-once effects (O7)."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import Reliamq, outbox
from reliamq.settings import OutboxSettings, RelaySettings, Settings
from tests.support.databases import servers_in_full
from tests.support.outbox import Order, running
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
ORDERS = 12


def make_app(folder: Path, database: str, *, keep: timedelta = DAY, effects: bool = True) -> Reliamq:
    """Return an application whose handler inserts a row for each order."""
    settings = Settings(
        broker=f"embedded:///{folder}/broker.db",
        database=database,
        outbox=OutboxSettings(keep=keep),
        relay=RelaySettings(poll=timedelta(milliseconds=10)),
    )
    app = Reliamq(settings)
    orders = app.topic("orders", Order, key=lambda order: order.account)

    async def apply(order: Order, session: AsyncSession) -> None:
        await session.execute(text("INSERT INTO effect VALUES (:number)"), {"number": order.number})

    async def ignore(order: Order) -> None:
        del order

    if effects:
        app.handler(orders, group="accounts", effects="transaction", concurrency=8)(apply)
    else:
        app.handler(orders, group="accounts", effects="repeatable")(ignore)
    return app


async def place(app: Reliamq, engine: AsyncEngine, first: int, last: int) -> None:
    """Place orders for three accounts, each in its own transaction."""
    for number in range(first, last):
        async with AsyncSession(engine) as session, session.begin():
            outbox.add(session, app.topics["orders"], Order(account="abc"[number % 3], number=number))


async def effects(engine: AsyncEngine) -> list[int]:
    async with engine.connect() as connection:
        return sorted(await connection.scalars(text("SELECT number FROM effect")))


@pytest.fixture
async def ledger(engine: AsyncEngine) -> AsyncEngine:
    """An engine with a table of effects. It has no unique constraint, so duplicates are visible."""
    async with engine.begin() as connection:
        await connection.execute(text("CREATE TABLE effect (number INTEGER)"))
    return engine


@servers_in_full
async def test_after_a_replay_every_effect_is_applied_exactly_once(
    ledger: AsyncEngine, database: str, tmp_path: Path
) -> None:
    """When the broker loses its data, a third of the orders is applied, a third is pending, and a third is unsent."""

    async def applied(least: int) -> bool:
        return len(await effects(ledger)) >= least

    async def is_consumed() -> bool:
        return [group.unfinished for group in (await app.status()).groups] == [0]

    async def is_outbox_empty() -> bool:
        async with app.outbox_store() as store:
            return (await store.status()).waiting == 0

    app = make_app(tmp_path, database)
    async with app:
        await place(app, ledger, 0, ORDERS // 3)
        async with running(app.run_relay, app.run_worker):
            await eventually(lambda: applied(ORDERS // 3))
        await place(app, ledger, ORDERS // 3, 2 * ORDERS // 3)
        async with running(app.run_relay):
            await eventually(is_outbox_empty)
    for file in tmp_path.glob("broker.db*"):
        file.unlink()

    app = make_app(tmp_path, database)
    async with app, app.outbox_store() as store:
        await place(app, ledger, 2 * ORDERS // 3, ORDERS)
        async with running(app.run_relay, app.run_worker):
            await eventually(lambda: applied(2 * ORDERS // 3))
            assert await effects(ledger) == [*range(ORDERS // 3), *range(2 * ORDERS // 3, ORDERS)]  # a third is lost
            assert await store.replay(since=HOUR) >= 2 * ORDERS // 3
            await eventually(lambda: applied(ORDERS))
            await eventually(is_outbox_empty)
            await store.replay(since=HOUR)  # once more than needed
            await eventually(is_outbox_empty)
            await eventually(is_consumed)

    assert await effects(ledger) == list(range(ORDERS))
