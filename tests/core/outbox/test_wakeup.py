"""A commit wakes the relays in the same process, so they do not wait for their next poll."""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta

import anyio
import pytest
from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from reliamq import outbox
from reliamq.outbox import Relay, SqlOutboxStore
from reliamq.outbox.wakeup import Wakeup, register_wakeup
from tests.support.databases import servers_in_full
from tests.support.outbox import Order, Recorder, orders
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


@asynccontextmanager
async def idle_relay(store: SqlOutboxStore, recorder: Recorder) -> AsyncIterator[None]:
    """Run a relay that polls once an hour, and has already found the outbox empty."""
    stop = anyio.Event()
    has_polled = anyio.Event()
    claim = store.claim

    async def observed_claim(*arguments, **options):
        rows = await claim(*arguments, **options)
        has_polled.set()
        return rows

    store.claim = observed_claim
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(Relay(store, recorder, poll=timedelta(hours=1)).run, stop)
        await eventually(has_polled.is_set)
        yield
        stop.set()


async def wait_for_sent(recorder: Recorder, *numbers: int) -> None:
    await eventually(lambda: recorder.numbers("a") == list(numbers))


async def test_a_commit_of_a_session_wakes_the_relay(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    recorder = Recorder()
    async with idle_relay(store, recorder):
        for number in range(3):
            async with AsyncSession(engine) as session, session.begin():
                outbox.add(session, orders, Order(account="a", number=number))
            await wait_for_sent(recorder, *range(number + 1))


@servers_in_full
async def test_a_commit_in_another_thread_wakes_the_relay(engine: AsyncEngine, sync_engine: Engine) -> None:
    def commit() -> None:
        with Session(sync_engine) as session, session.begin():
            outbox.add(session, orders, Order(account="a", number=1))

    recorder = Recorder()
    async with idle_relay(SqlOutboxStore(engine), recorder):
        await anyio.to_thread.run_sync(commit)
        await wait_for_sent(recorder, 1)


@servers_in_full
async def test_wake_relays_wakes_the_relay(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    recorder = Recorder()
    async with idle_relay(store, recorder):
        async with AsyncSession(engine) as session, session.begin():
            outbox.add(session, orders, Order(account="a", number=1))
            session.info.clear()  # suppresses the automatic wakeup
        outbox.wake_relays()
        await wait_for_sent(recorder, 1)


@servers_in_full
async def test_a_commit_without_messages_does_not_wake_the_relay(
    engine: AsyncEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    notified = []
    monkeypatch.setattr(Wakeup, "notify", lambda wakeup: notified.append(wakeup))
    with register_wakeup():
        async with AsyncSession(engine) as session:
            outbox.add(session, orders, Order(account="a", number=1))
            await session.commit()
            assert len(notified) == 1
            await session.commit()

    assert len(notified) == 1


@servers_in_full
async def test_only_the_outermost_commit_wakes_the_relay(engine: AsyncEngine, monkeypatch: pytest.MonkeyPatch) -> None:
    notified = []
    monkeypatch.setattr(Wakeup, "notify", lambda wakeup: notified.append(wakeup))
    with register_wakeup():
        async with AsyncSession(engine) as session:
            async with session.begin_nested():
                outbox.add(session, orders, Order(account="a", number=1))
            assert notified == []
            await session.commit()

    assert len(notified) == 1


@pytest.mark.filterwarnings("ignore:The garbage collector is trying to clean up")  # from SQLAlchemy
@servers_in_full
async def test_a_relay_that_is_cancelled_leaves_nothing_running(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    before = asyncio.all_tasks()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(Relay(store, Recorder()).run, anyio.Event())
        await anyio.sleep(0.1)
        tasks.cancel_scope.cancel()

    await eventually(lambda: asyncio.all_tasks() <= before)  # a busy connection closes in the background
    gc.collect()  # closes a half-open connection here, and not in another test


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
@pytest.mark.usefixtures("virtual_time")
async def test_an_idle_relay_stops_at_once(store: SqlOutboxStore) -> None:
    started = time.monotonic()
    async with idle_relay(store, Recorder()):
        await anyio.sleep(1)

    assert time.monotonic() - started < 2
