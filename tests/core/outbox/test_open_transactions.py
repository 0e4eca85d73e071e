"""An open business transaction does not block relays (O3, O6)."""

from __future__ import annotations

from datetime import timedelta

import anyio
import pytest
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import outbox
from reliamq.outbox import SqlOutboxStore
from tests.support.databases import KINDS
from tests.support.outbox import Order, add, orders
from tests.support.timeouts import TIMEOUT_SECONDS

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
        await session.flush()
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
