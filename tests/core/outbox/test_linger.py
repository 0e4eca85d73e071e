"""Rows that come all the time, but only a few at once, wait neither for other keys nor for a pause."""

from __future__ import annotations

from datetime import timedelta

import anyio
import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.outbox import Relay, SqlOutboxStore
from reliamq.outbox.table import BUCKETS
from tests.support.outbox import Recorder, add, running
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


async def test_a_key_that_was_just_served_does_not_wait_behind_every_new_one(
    engine: AsyncEngine, store: SqlOutboxStore
) -> None:
    for number in range(5):
        new = await add(engine, ("anna", number), *((f"account-{number}-{one}", 0) for one in range(3 * number)))
        rows = await store.claim("one", limit=1000, lease=timedelta(seconds=30))
        await store.settle("one", confirmed=rows, rejected=())

        assert sorted(one.message.id for one in rows) == sorted(new)


async def test_a_backlog_that_follows_a_trickle_is_shared_again(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    lease = timedelta(seconds=30)
    await add(engine, ("anna", 1))
    await store.settle("one", confirmed=await store.claim("one", limit=50, lease=lease), rejected=())
    await add(engine, *((f"account-{one}", 0) for one in range(300)))
    await store.settle("one", confirmed=await store.claim("one", limit=50, lease=lease), rejected=())

    assert await store.claim("one", limit=50, lease=lease)
    assert await SqlOutboxStore(engine).claim("another", limit=50, lease=lease)


@pytest.mark.parametrize("database", ["psycopg"], indirect=True)
async def test_even_a_lone_row_is_read_without_a_lock_that_a_frozen_relay_would_keep(
    engine: AsyncEngine, sync_engine: Engine, store: SqlOutboxStore
) -> None:
    await add(engine, ("anna", 1))
    unlocked = []

    @event.listens_for(engine.sync_engine, "before_cursor_execute")
    def look(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        if ".body" in statement:
            with sync_engine.connect() as other:
                unlocked.append(len(other.execute(text("TABLE reliamq_outbox_lease FOR UPDATE SKIP LOCKED")).all()))

    assert await store.claim("one", limit=1000, lease=timedelta(seconds=30))
    assert unlocked == [BUCKETS]


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
async def test_a_relay_whose_deadline_is_shorter_than_the_pause_sends_all_the_same(
    engine: AsyncEngine, store: SqlOutboxStore
) -> None:
    await add(engine, ("anna", 1))
    rows = await store.claim("earlier", limit=1000, lease=timedelta(seconds=30))
    await store.settle("earlier", confirmed=rows, rejected=())
    await add(engine, ("anna", 2))
    await anyio.sleep(0.5)  # a trickle that has lasted so long has the longest pause
    recorder = Recorder()

    async def is_sent() -> bool:
        return recorder.numbers("anna") == [2]

    async with running(Relay(store, recorder, deadline=timedelta(milliseconds=50)).run):
        await eventually(is_sent)
