"""Claims under a low but steady message rate."""

from __future__ import annotations

from datetime import timedelta

import anyio
import pytest
from sqlalchemy import Engine, text
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.outbox import Relay, SqlOutboxStore
from reliamq.outbox.table import BUCKETS
from tests.support.outbox import Recorder, add, running
from tests.support.statements import observing
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


@pytest.mark.full
async def test_a_recently_served_key_does_not_wait_behind_new_keys(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    for number in range(5):
        new = await add(engine, ("anna", number), *((f"account-{number}-{index}", 0) for index in range(3 * number)))
        rows = await store.claim("one", limit=1000, lease=timedelta(seconds=30))
        await store.settle("one", confirmed=rows, rejected=())

        assert sorted(row.message.id for row in rows) == sorted(new)


@pytest.mark.full
async def test_a_backlog_after_a_period_of_low_traffic_is_shared_between_relays(
    engine: AsyncEngine, store: SqlOutboxStore
) -> None:
    lease = timedelta(seconds=30)
    await add(engine, ("anna", 1))
    await store.settle("one", confirmed=await store.claim("one", limit=50, lease=lease), rejected=())
    await add(engine, *((f"account-{index}", 0) for index in range(300)))
    await store.settle("one", confirmed=await store.claim("one", limit=50, lease=lease), rejected=())

    assert await store.claim("one", limit=50, lease=lease)
    assert await SqlOutboxStore(engine).claim("another", limit=50, lease=lease)


@pytest.mark.parametrize("database", ["psycopg"], indirect=True)
async def test_a_single_row_is_read_without_holding_a_lease_lock(
    engine: AsyncEngine, sync_engine: Engine, store: SqlOutboxStore
) -> None:
    await add(engine, ("anna", 1))
    unlocked = []

    def count_unlocked(statement: str, _parameters: object) -> None:
        if ".body" in statement:
            with sync_engine.connect() as other:
                unlocked.append(len(other.execute(text("TABLE reliamq_outbox_lease FOR UPDATE SKIP LOCKED")).all()))

    with observing(engine.sync_engine, count_unlocked):
        assert await store.claim("one", limit=1000, lease=timedelta(seconds=30))
    assert unlocked == [BUCKETS]


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
@pytest.mark.usefixtures("virtual_time")
async def test_a_relay_sends_although_its_deadline_is_shorter_than_the_linger_time(
    engine: AsyncEngine, store: SqlOutboxStore
) -> None:
    await add(engine, ("anna", 1))
    rows = await store.claim("earlier", limit=1000, lease=timedelta(seconds=30))
    await store.settle("earlier", confirmed=rows, rejected=())
    await add(engine, ("anna", 2))
    await anyio.sleep(0.5)  # after this long, the linger time is at its maximum
    recorder = Recorder()

    async def is_sent() -> bool:
        return recorder.numbers("anna") == [2]

    async with running(Relay(store, recorder, deadline=timedelta(milliseconds=50)).run):
        await eventually(is_sent)
