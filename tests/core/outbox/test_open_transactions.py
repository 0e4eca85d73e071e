"""A business transaction that stays open keeps no relay from its work (O3, O6)."""

from __future__ import annotations

from datetime import timedelta

import anyio
import pytest
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import outbox
from reliamq.outbox import SqlOutboxStore
from tests.support.outbox import Order, add, orders

pytestmark = pytest.mark.anyio
LEASE = timedelta(seconds=30)


@pytest.mark.parametrize("keep", [timedelta(0), timedelta(days=1)])
async def test_what_others_have_sent_is_settled_while_one_has_added_and_not_committed(
    engine: AsyncEngine, keep: timedelta
) -> None:
    if engine.dialect.name == "sqlite":  # one writes at a time there, and others wait
        return
    await outbox.create_tables_async(engine, keep=bool(keep))
    store = SqlOutboxStore(engine, keep=keep)
    await add(engine, *((f"account {number}", number) for number in range(20)))
    async with AsyncSession(engine) as session, session.begin():
        outbox.add(session, orders, Order(account="open", number=0))
        await session.flush()
        with anyio.fail_after(5):
            rows = await store.claim("relay", limit=100, lease=LEASE)
            assert rows
            await store.settle("relay", confirmed=rows, rejected=[])


async def test_an_outbox_whose_tables_somebody_emptied_goes_on(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    """As many do between two tests, all tables at once."""
    async with engine.begin() as connection:
        await connection.exec_driver_sql("DELETE FROM reliamq_outbox_lease")
    await add(engine, ("abc", 1))
    await store.claim("relay", limit=100, lease=LEASE)  # which finds it out
    assert len(await store.claim("relay", limit=100, lease=LEASE)) == 1
