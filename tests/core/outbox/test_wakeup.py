"""A relay in the process of the application sends what has committed at once, and not when its poll comes."""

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
from tests.support.outbox import Order, Recorder, orders
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
SOON = 5.0


@asynccontextmanager
async def sleepy(store: SqlOutboxStore, recorder: Recorder) -> AsyncIterator[None]:
    """A relay that looks at its table once an hour."""
    stop = anyio.Event()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(Relay(store, recorder, poll=timedelta(hours=1)).run, stop)
        await anyio.sleep(0.2)  # until it sleeps
        yield
        stop.set()


async def is_sent(recorder: Recorder, *numbers: int) -> None:
    async def all_are() -> bool:
        return recorder.numbers("a") == list(numbers)

    await eventually(all_are, seconds=60)  # the next look is in an hour


async def test_a_commit_of_a_session_wakes_the_relay(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    recorder = Recorder()
    async with sleepy(store, recorder):
        for number in range(3):
            async with AsyncSession(engine) as session, session.begin():
                outbox.add(session, orders, Order(account="a", number=number))
            await is_sent(recorder, *range(number + 1))


async def test_a_commit_in_another_thread_wakes_the_relay(engine: AsyncEngine, sync_engine: Engine) -> None:
    def commit() -> None:
        with Session(sync_engine) as session, session.begin():
            outbox.add(session, orders, Order(account="a", number=1))

    recorder = Recorder()
    async with sleepy(SqlOutboxStore(engine), recorder):
        await anyio.to_thread.run_sync(commit)
        await is_sent(recorder, 1)


async def test_what_is_committed_by_a_plain_connection_is_sent_at_once_when_it_says_so(
    engine: AsyncEngine, store: SqlOutboxStore
) -> None:
    recorder = Recorder()
    async with sleepy(store, recorder):
        async with AsyncSession(engine) as session, session.begin():
            outbox.add(session, orders, Order(account="a", number=1))
            session.info.clear()  # as if nobody told
        outbox.wake_relays()
        await is_sent(recorder, 1)


async def test_a_session_that_adds_nothing_wakes_nobody(engine: AsyncEngine, monkeypatch: pytest.MonkeyPatch) -> None:
    notified = []
    monkeypatch.setattr(Wakeup, "notify", lambda wakeup: notified.append(wakeup))
    with register_wakeup():
        async with AsyncSession(engine) as session:
            outbox.add(session, orders, Order(account="a", number=1))
            await session.commit()
            assert len(notified) == 1
            await session.commit()

    assert len(notified) == 1


async def test_a_savepoint_wakes_nobody_and_its_transaction_does(
    engine: AsyncEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    notified = []
    monkeypatch.setattr(Wakeup, "notify", lambda wakeup: notified.append(wakeup))
    with register_wakeup():
        async with AsyncSession(engine) as session:
            async with session.begin_nested():
                outbox.add(session, orders, Order(account="a", number=1))
            assert notified == []
            await session.commit()

    assert len(notified) == 1


@pytest.mark.filterwarnings("ignore:The garbage collector is trying to clean up")  # SQLAlchemy's word for it
async def test_a_relay_that_is_cancelled_leaves_nothing_running(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    before = asyncio.all_tasks()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(Relay(store, Recorder()).run, anyio.Event())
        await anyio.sleep(0.1)
        tasks.cancel_scope.cancel()

    with anyio.fail_after(20):  # a connection that was at work closes by itself
        while not asyncio.all_tasks() <= before:
            await anyio.sleep(0.01)
    gc.collect()  # a connection that was just being made is closed here, and not in another test


async def test_a_relay_that_sleeps_stops_at_once(store: SqlOutboxStore) -> None:
    began = time.monotonic()
    async with sleepy(store, Recorder()):
        pass

    assert time.monotonic() - began < SOON
