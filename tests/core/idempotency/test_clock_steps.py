"""The database's clock steps back by ten minutes, which must not extend the leases of owners that have died."""

from datetime import timedelta

import pytest
from sqlalchemy import text

from reliamq.idempotency import SqlLeaseStore, SqlLock
from reliamq.spi import LeaseGrant, LeaseState, ProcessedId
from tests.support.databases import servers_in_full
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
LEASE = timedelta(seconds=0.5)


async def step_back(engine, table):
    async with engine.begin() as connection:
        await connection.execute(text(f"UPDATE {table} SET until = until + 600"))


@servers_in_full
async def test_the_lease_of_an_effect_lasts_one_more_period(engine):
    store = SqlLeaseStore(engine)
    identity = ProcessedId("orders", "billing", "Order", "1")
    first = await store.acquire(identity, lease=LEASE)
    await step_back(engine, "reliamq_lease")

    assert await store.acquire(identity, lease=LEASE) == LeaseState(done=False, busy_seconds=0.5)

    async def take_over():
        result = await store.acquire(identity, lease=LEASE)
        return isinstance(result, LeaseGrant) and result

    second = await eventually(take_over)
    assert second.token > first.token


@servers_in_full
async def test_a_lock_lasts_one_more_period(engine):
    locks = SqlLock(engine)
    first = await locks.take("report", 0.5)
    await step_back(engine, "reliamq_lock")

    async with locks.hold("report", lease=timedelta(seconds=30), wait=timedelta(seconds=30)) as second:
        assert second.value > first


@servers_in_full
async def test_a_short_lease_does_not_shorten_the_long_lease_of_a_locks_owner(engine):
    locks = SqlLock(engine)
    await locks.take("report", 3600.0)

    with pytest.raises(TimeoutError):
        async with locks.hold("report", lease=timedelta(seconds=0.1), wait=timedelta(seconds=0.5)):
            pass
