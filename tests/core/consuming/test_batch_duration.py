"""The calls that share a commit run one after another, so a slow handler gets small batches."""

from __future__ import annotations

import time
from collections import defaultdict
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest
from sqlalchemy import event
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only

from reliamq import Batch, Reliamq, Tenant, Topic
from tests.core.consuming.conftest import default_settings, wait_until_drained
from tests.core.consuming.test_batches import Booked, publish_backlog
from tests.support.local_app import Order, working
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]
SLOW = 0.04
"""Six such calls fit into the duration of a batch."""


class Commits:
    """A handler whose calls take `seconds`, and the numbers that each of its transactions has handled."""

    def __init__(self, app: Reliamq, seconds: float, kind: str = "async", **options: Any) -> None:
        self.seconds = seconds
        self.orders: Topic[Order] = app.topic("orders", Order, key=lambda order: order.account)
        self.by_session = defaultdict[object, list[int]](list)

        async def handle_async(order: Order, session: AsyncSession) -> None:
            self.by_session[session].append(order.number)
            await anyio.sleep(self.seconds)

        def handle_sync(order: Order, session: Session) -> None:
            self.by_session[session].append(order.number)
            anyio.from_thread.run_sync(time.sleep, self.seconds)  # advances the virtual clock

        async def flush_slowly(order: Order, session: AsyncSession) -> None:
            self.by_session[session].append(order.number)
            session.add(Booked(number=order.number))
            event.listen(session.sync_session, "after_flush", lambda *_: await_only(anyio.sleep(seconds)), once=True)

        async def commit_slowly(order: Order, session: AsyncSession) -> None:
            if session not in self.by_session:
                event.listen(session.sync_session, "before_commit", lambda _: await_only(anyio.sleep(seconds * 0.61)))
            await handle_async(order, session)

        handlers = {"async": handle_async, "sync": handle_sync, "flush": flush_slowly, "commit": commit_slowly}
        app.handler(self.orders, group="g", effects="transaction", **{"batch": Batch(), **options})(handlers[kind])

    @property
    def sizes(self) -> list[int]:
        return [len(numbers) for numbers in self.by_session.values()]

    @property
    def numbers(self) -> list[int]:
        return [number for numbers in self.by_session.values() for number in numbers]


def of_one_key(count: int) -> list[Order]:
    return [Order(number=number) for number in range(count)]


@pytest.mark.parametrize("kind", ["async", *full("sync", "flush")])
async def test_a_batch_of_a_slow_handler_is_limited_by_its_duration(sql_app: Reliamq, kind: str) -> None:
    """C3"""
    commits = Commits(sql_app, SLOW, kind, concurrency=1)

    await publish_backlog(sql_app, commits.orders, of_one_key(28))
    async with working(sql_app):
        await wait_until_drained(sql_app)

    assert commits.sizes == [10, 6, 6, 6]
    assert commits.numbers == list(range(28))


@pytest.mark.full
async def test_a_fast_handler_gets_full_batches_after_the_first(sql_app: Reliamq) -> None:
    commits = Commits(sql_app, 0.001)

    await publish_backlog(sql_app, commits.orders, of_one_key(120))
    async with working(sql_app):
        await wait_until_drained(sql_app)

    assert commits.sizes == [10, 100, 10]


@pytest.mark.full
async def test_batches_stay_large_if_commits_are_slow_too_as_on_an_overloaded_machine(sql_app: Reliamq) -> None:
    commits = Commits(sql_app, SLOW, "commit")

    await publish_backlog(sql_app, commits.orders, of_one_key(42))
    async with working(sql_app):
        await wait_until_drained(sql_app)

    assert commits.sizes == [10, 30, 2]


@pytest.mark.full
async def test_a_slow_handler_takes_one_tasks_part_of_the_messages_until_it_is_fast_again(sql_app: Reliamq) -> None:
    commits = Commits(sql_app, SLOW, concurrency=64)

    await publish_backlog(sql_app, commits.orders, of_one_key(40))
    async with working(sql_app):
        await eventually(lambda: len(commits.sizes) > 4)
        commits.seconds = 0
        await wait_until_drained(sql_app)

    assert commits.sizes[:5] == [10, 1, 1, 1, 1]
    assert commits.sizes[-1] > 10


@pytest.mark.full
async def test_a_slow_handler_that_waits_for_its_batches_is_limited_only_by_the_duration(sql_app: Reliamq) -> None:
    commits = Commits(sql_app, SLOW, concurrency=64, batch=Batch(within=timedelta(seconds=1)))

    await publish_backlog(sql_app, commits.orders, of_one_key(18))
    async with working(sql_app):
        await wait_until_drained(sql_app)

    assert commits.sizes == [10, 6, 2]


async def test_a_slow_call_with_a_list_keeps_its_size(app: Reliamq) -> None:
    """Its duration may not depend on the size, as with one request to a bulk API."""
    orders = app.topic("orders", Order, key=lambda order: order.account)
    sizes = list[int]()

    @app.handler(orders, group="g", effects="repeatable", batch=Batch(20))
    async def handle(batch: list[Order]) -> None:
        sizes.append(len(batch))
        await anyio.sleep(2)

    await publish_backlog(app, orders, of_one_key(60))
    async with working(app):
        await wait_until_drained(app)

    assert sizes == [20, 20, 20]


@pytest.mark.full
async def test_a_slow_tenant_does_not_shrink_the_batches_of_another(broker: str, tmp_path: Path) -> None:
    tenants = [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in ("slow", "fast")]
    app = Reliamq(default_settings(broker, tmp_path), tenants=lambda: tenants)
    orders = app.topic("orders", Order, key=lambda order: order.account)
    commits = defaultdict[object, list[str]](list)

    @app.handler(orders, group="g", effects="transaction", batch=Batch(), concurrency=1)
    async def handle(order: Order, session: AsyncSession, tenant: Tenant) -> None:
        commits[session].append(tenant.name)
        await anyio.sleep(1 if tenant.name == "slow" else 0)

    async with app:
        for name, count in (("slow", 12), ("fast", 40)):
            for order in of_one_key(count):
                await orders.publish(order, tenant=name)
    async with working(app):
        await wait_until_drained(app)

    sizes = {name: [len(names) for names in commits.values() if name in names] for name in ("slow", "fast")}
    assert sizes == {"slow": [10, 1, 1], "fast": [10, 30]}
