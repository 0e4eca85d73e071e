"""`@app.on_dead_letter` while the process stays alive."""

from __future__ import annotations

import asyncio
import sys
import threading
from contextlib import suppress

import anyio
import pytest

from reliamq import Backoff, Batch, ConfigurationError, DeadLetter, Reliamq, Settings, Tenant, outbox, sync
from reliamq.consuming import dead_letter_hooks
from reliamq.testing import run
from tests.core.errors.intercepted import intercepted_app
from tests.support.local_app import Cancelled, Order, working
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


def add_handler(app, handled=None):
    """Declare a topic whose handler refuses negative numbers."""
    orders = app.topic("orders", Order, key=lambda order: order.account)

    @app.handler(orders, group="billing", effects="repeatable")
    async def charge(order: Order) -> None:
        if order.number < 0:
            raise DeadLetter("negative")
        handled.append(order.number)

    return orders


@pytest.mark.full
@pytest.mark.parametrize("tenant", [None, "acme"])
async def test_hooks_get_the_stored_record_in_order_and_can_publish_and_commit(tmp_path, tenant, caplog):
    tenants = None if tenant is None else lambda: [Tenant("acme", schema="acme")]
    app = Reliamq(Settings(database=f"sqlite:///{tmp_path}/unused.db"), tenants=tenants)
    orders = add_handler(app)
    cancellations = app.topic("cancellations", Cancelled)
    records = []

    @app.on_dead_letter
    async def first(record):
        records.append(record)
        name = record.message.headers.get("tenant")
        await cancellations.publish(Cancelled(number=1), tenant=name)
        async with app.transaction(tenant=name) as session:
            outbox.add(session, cancellations, Cancelled(number=3))

    @app.on_dead_letter
    def second(record):
        name = record.message.headers.get("tenant")
        sync.publish(app, cancellations, Cancelled(number=2), tenant=name)
        with sync.transaction(app, tenant=name) as session:
            outbox.add(session, cancellations, Cancelled(number=4))

    try:
        async with run(app) as stage:
            await stage.publish(orders, Order(number=-1), tenant=tenant)
            await stage.settled()

            assert "hook" not in caplog.text.replace("test_hooks", "")
            assert records == stage.dead_letters
            numbers = [cancelled.number for cancelled in stage.published(cancellations)]
            assert (numbers[:2], sorted(numbers[2:])) == ([1, 2], [3, 4])
    finally:
        await anyio.to_thread.run_sync(sync.close)


async def test_only_the_failing_message_of_a_batch_reaches_the_hook():
    app = Reliamq()
    orders = app.topic("orders", Order)
    records = []
    app.on_dead_letter(records.append)

    @app.handler(orders, group="g", effects="repeatable", batch=Batch(size=3), retry=Backoff(attempts=2))
    async def export(batch: list[Order]) -> None:
        assert all(order.number != 1 for order in batch)

    async with run(app) as stage:
        for number in range(3):
            await stage.publish(orders, Order(number=number), id=f"order-{number}")
        await stage.advance()

    assert [record.message.id for record in records] == ["order-1"]


async def raising(record):
    raise ValueError("broken")


def exiting(record):
    sys.exit(1)


def stopping(record):
    next(iter(()))


async def raising_a_cancellation(record):
    raise asyncio.CancelledError


async def cancelling_its_task(record):
    asyncio.current_task().cancel()


def returning_a_coroutine(record):
    return raising(record)


@pytest.mark.full
@pytest.mark.parametrize(
    "hook", [raising, raising_a_cancellation, exiting, stopping, cancelling_its_task, returning_a_coroutine]
)
async def test_a_failing_hook_is_logged_and_affects_neither_the_dead_letter_nor_other_hooks(hook, caplog):
    app = Reliamq()
    orders = add_handler(app)
    records = []
    app.on_dead_letter(hook)
    app.on_dead_letter(records.append)

    async with run(app) as stage:
        await stage.publish(orders, Order(number=-1))
        await stage.settled()

    assert len(records) == len(stage.dead_letters) == 1
    assert caplog.text.count(f"on_dead_letter hook {hook.__name__} failed") == 1


@pytest.mark.full
@pytest.mark.parametrize("kind", ["async", "thread"])
async def test_a_hook_that_hangs_and_ignores_cancellation_is_abandoned(kind, caplog, monkeypatch):
    monkeypatch.setattr(dead_letter_hooks, "HOOK_TIMEOUT_SECONDS", 0.05)
    monkeypatch.setattr(dead_letter_hooks, "CLEANUP_SECONDS", 0.01)
    app = Reliamq()
    orders = add_handler(app)
    release = threading.Event()

    async def hang(record):
        while not release.is_set():
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.01)

    app.on_dead_letter(hang if kind == "async" else lambda record: release.wait())

    try:
        async with run(app) as stage:
            await stage.publish(orders, Order(number=-1))
            await stage.settled()
    finally:
        release.set()

    assert len(stage.dead_letters) == 1
    assert "TimeoutError: the hook took longer than 0.05 s" in caplog.text


@pytest.mark.usefixtures("virtual_time")
async def test_a_running_hook_blocks_no_other_message_and_a_shutdown_leaves_its_message_for_the_next_worker(tmp_path):
    app = intercepted_app(Settings(broker=f"embedded:///{tmp_path}/broker.db", worker={"stop_deadline": "1s"}))
    handled = []
    orders = add_handler(app, handled)
    started = []
    may_finish = anyio.Event()

    @app.on_dead_letter
    async def wait(record):
        started.append(record.message.id)
        await may_finish.wait()

    async with working(app):
        await orders.publish(Order(number=-1), id="refused")
        await orders.publish(Order(number=1, account="other"))
        await eventually(lambda: started and handled)

    started.clear()
    may_finish.set()
    async with working(app):
        await eventually(lambda: "refused" in started)


def generator(record):
    yield


@pytest.mark.parametrize(
    ("function", "problem"),
    [(None, "a function that takes"), (lambda: None, "must take one argument"), (generator, "is a generator")],
)
def test_a_function_that_cannot_be_called_is_refused(function, problem):
    for register in (Reliamq().on_dead_letter, Reliamq().redact_errors):
        with pytest.raises(ConfigurationError, match=problem):
            register(function)
