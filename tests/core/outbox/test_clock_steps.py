"""O8: the database's clock steps back, which must not extend claims and retry delays."""

from datetime import timedelta

import pytest
from sqlalchemy import text

from reliamq import outbox
from reliamq.database import open_engine
from reliamq.outbox import SqlOutboxStore, clock_steps
from reliamq.spi import Rejection, RejectionReason
from tests.support.databases import servers_in_full
from tests.support.outbox import Recorder, add, drain
from tests.support.servers.clock import postgresql_with_clock

pytestmark = pytest.mark.anyio
LEASE = timedelta(seconds=1)


async def leave_a_claim_and_a_retry(engine, store):
    await add(engine, ("rejected", 1))
    (row,) = await store.claim("gone", limit=10, lease=LEASE)
    await store.settle("gone", confirmed=(), rejected=[(row, Rejection(row.message.id, RejectionReason.INVALID, "no"))])

    await add(engine, ("claimed", 2))
    assert await store.claim("gone", limit=10, lease=LEASE)


@servers_in_full
async def test_a_new_relay_does_not_wait_for_times_from_before_a_step_back(engine, store):
    await leave_a_claim_and_a_retry(engine, store)
    async with engine.begin() as connection:
        await connection.execute(text("UPDATE reliamq_outbox_lease SET until = until + 600"))
        await connection.execute(text("UPDATE reliamq_outbox SET available_at = available_at + 600 WHERE attempts > 0"))

    publisher = Recorder()
    await drain(SqlOutboxStore(engine), publisher, lease=1.0)

    assert (publisher.numbers("rejected"), publisher.numbers("claimed")) == ([1], [2])


@pytest.mark.server
@pytest.mark.full
async def test_a_running_relay_does_not_wait_for_times_from_before_a_step_back(monkeypatch):
    monkeypatch.setattr(clock_steps, "CHECK_SECONDS", 0.2)

    with postgresql_with_clock() as (server, clock):
        async with open_engine(server.url("postgres")) as engine:
            await outbox.create_tables_async(engine)
            store = SqlOutboxStore(engine)
            await leave_a_claim_and_a_retry(engine, store)
            clock.set_offset(-600)

            publisher = Recorder()
            await drain(store, publisher, lease=1.0)

    assert (publisher.numbers("rejected"), publisher.numbers("claimed")) == ([1], [2])


async def test_a_new_relay_does_not_shorten_a_plausible_lease(engine, store):
    await add(engine, ("claimed", 1))
    assert await store.claim("slow", limit=10, lease=timedelta(seconds=60))
    held_until = text("SELECT until FROM reliamq_outbox_lease WHERE owner = 'slow'")
    async with engine.connect() as connection:
        before = await connection.scalar(held_until)

    assert await SqlOutboxStore(engine).claim("quick", limit=10, lease=LEASE) == []

    async with engine.connect() as connection:
        assert await connection.scalar(held_until) == before
