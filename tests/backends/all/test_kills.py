"""On every backend, worker processes are killed with SIGKILL while they handle a backlog."""

import os
import signal
from functools import partial

import anyio
import pytest
from sqlalchemy import event, text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, Reliamq, Settings
from tests.support.broker_app import Order, publish, running_worker
from tests.support.brokers import ON, broker_params
from tests.support.forked import halting_process
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

ORDERS = 90
ACCOUNTS = 5
# These two orders have the same key, so the first worker cannot reach the second order.
UNCOMMITTED = 30
UNACKNOWLEDGED = 60


@pytest.fixture(params=["embedded", *broker_params(*ON)])
def settings(request, tmp_path):
    """Settings with a short lease. If it expires on a busy machine, the same promises still apply."""
    common = {"database": f"sqlite:///{tmp_path}/database.db", "worker": {"lease": "3s"}}
    if request.param == "embedded":
        return common | {"broker": f"embedded:///{tmp_path}/broker.db"}

    broker = ON[request.param](request.getfixturevalue(request.param))
    return common | {"broker": broker.url_with(partitions=2), "durability": broker.durability}


def create_app(settings, topic, fault=None):
    app = Reliamq(Settings(**settings))
    orders = app.topic(topic, Order, key=lambda order: order.account)

    @app.handler(orders, group="g", effects="transaction", concurrency=4, retry=Backoff(attempts=100))
    async def book(order: Order, session: AsyncSession) -> None:
        await session.execute(text("INSERT INTO booked VALUES (:number)"), {"number": order.number})
        if fault:
            await fault(order, session)

    return app


async def die_before_a_commit(order, session):
    if order.number == UNCOMMITTED:
        await anyio.sleep(0.5)  # a premature acknowledgement would reach the broker now
        os.kill(os.getpid(), signal.SIGKILL)


async def die_after_a_commit(order, session):
    if order.number == UNACKNOWLEDGED:
        event.listen(session.sync_session, "after_commit", lambda _: os.kill(os.getpid(), signal.SIGKILL))


def run_worker(settings, topic, fault):
    async def main():
        async with create_app(settings, topic, fault) as app:
            await app.run_worker(anyio.Event())

    anyio.run(main)


async def booked(app):
    async with app.transaction() as session:
        return list(await session.scalars(text("SELECT number FROM booked ORDER BY rowid")))


async def test_killed_workers_lose_no_message_duplicate_no_effect_and_keep_keys_in_order(settings, topic):
    """C1 C2 C3 I1"""
    by_account = partial(sorted, key=lambda number: number % ACCOUNTS)

    async def has_the_last_order_of_each_account():
        return set(await booked(app)) >= set(range(ORDERS - ACCOUNTS, ORDERS))

    async with create_app(settings, topic) as app:
        async with app.transaction() as session:
            await session.execute(text("CREATE TABLE booked (number INTEGER)"))
        await publish(app, topic, range(ORDERS), ACCOUNTS)

        async with halting_process(run_worker, settings, topic, die_before_a_commit) as worker:
            assert await worker.wait() == -signal.SIGKILL
        assert UNCOMMITTED not in await booked(app)

        async with halting_process(run_worker, settings, topic, die_after_a_commit) as worker:
            assert await worker.wait() == -signal.SIGKILL
        assert {UNCOMMITTED, UNACKNOWLEDGED} <= set(await booked(app))

        async with running_worker(app):
            await eventually(has_the_last_order_of_each_account)

        assert by_account(await booked(app)) == by_account(range(ORDERS))
