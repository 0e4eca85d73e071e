"""Early messages keep the order of their key, without stalling other instances (G3)."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from reliamq import Reliamq, Settings, Tenant
from reliamq.testing import Stage, arrival_orders, run
from tests.core.sagas.notebook import Add, Begin, Notebook, rows
from tests.core.sagas.shipping import Changed, Placed, Shipping, by_customer, by_order

pytestmark = pytest.mark.anyio


async def change(stage: Stage, shipping: Shipping, order: int, *numbers: int, tenant: str | None = None) -> None:
    for number in numbers:
        await stage.publish(shipping.changes, Changed(order=order, number=number), tenant=tenant)
    await stage.settled()


@pytest.mark.full
@pytest.mark.parametrize(
    ("key", "seconds", "tenant"),
    [
        (by_customer, 1, None),
        (by_order, 1800, None),
        (by_order, 300, "acme"),
    ],
)
async def test_a_key_keeps_its_order_if_the_start_is_on_another_topic(key, seconds, tenant):
    tenants = tenant and (lambda: [Tenant(tenant, database="sqlite:///acme.db")])
    shipping = Shipping(Reliamq(Settings(broker="memory://"), tenants=tenants), key)

    async with run(shipping.app) as stage:
        await change(stage, shipping, 1, 1, tenant=tenant)
        await stage.advance(seconds=seconds)
        await stage.publish(shipping.orders, Placed(order=1), tenant=tenant)
        await stage.settled()
        await change(stage, shipping, 1, 2, 3, tenant=tenant)
        await stage.advance()

        assert await shipping.applied(1, tenant) == [1, 2, 3]


@pytest.mark.full
@pytest.mark.parametrize(("is_backlog", "expected"), [(True, [1, 2]), (False, [2, 1])])
async def test_only_a_backlog_of_starts_keeps_a_shared_key_blocked(is_backlog, expected, caplog):
    shipping = Shipping(key=by_customer)
    before = datetime.now(UTC).replace(tzinfo=None)  # an external producer may omit the zone

    async with run(shipping.app) as stage:
        await change(stage, shipping, 15, 1)
        for order in range(16):
            await stage.advance(seconds=20)
            start = shipping.orders.message(Placed(order=order))
            await shipping.app.publish(replace(start, time=before) if is_backlog else start)
        await stage.settled()
        await change(stage, shipping, 15, 2)
        await stage.advance()

        assert await shipping.applied(15) == expected
        assert ("may have overtaken" in caplog.text) != is_backlog


@pytest.mark.full
async def test_starts_that_never_come_delay_a_shared_key_only_once(caplog):
    shipping = Shipping(key=by_customer)
    backlog = [shipping.changes.message(Changed(order=order)) for order in (7, 8, 9, 1)]

    async with run(shipping.app) as stage:
        await stage.publish(shipping.orders, Placed(order=1))
        for message in backlog:
            await shipping.app.publish(message)
        await stage.advance(seconds=90)

        assert await shipping.applied(1) == [1]
        assert "no longer block their key" in caplog.text


@pytest.mark.full
async def test_a_start_that_a_later_message_of_the_key_causes_is_not_deadlocked():
    shipping = Shipping(key=by_customer)

    async with run(shipping.app) as stage:
        await stage.publish(shipping.orders, Placed(order=1))
        await change(stage, shipping, 2, 1)
        await stage.publish(shipping.changes, Changed(order=1, places=2))
        await stage.advance(minutes=2)

        assert await shipping.applied(2) == [1]


@pytest.mark.full
async def test_the_messages_behind_an_expired_one_wait_together():
    shipping = Shipping()

    async with run(shipping.app) as stage:
        await change(stage, shipping, 1, 1, 2, 3, 4)
        await stage.advance(minutes=59)
        assert len(stage.dead_letters) == 0

        await stage.advance(minutes=65)
        assert len(stage.dead_letters) == 4


@pytest.mark.full
async def test_overtaking_on_the_topic_of_the_start_is_reported(caplog):
    notebook = Notebook()

    async with run(notebook.app) as stage:
        await notebook.inputs.publish(Add(note="first"), id="first")
        await notebook.feed(stage, Begin(), Add(note="second"))
        await stage.advance()

        note = "may have overtaken message first, which arrived before the start"
        history = await rows(notebook.app, "SELECT detail FROM reliamq_saga_step ORDER BY step")
        assert history == [(None,), (note,), (None,)]
        assert note in caplog.text


@pytest.mark.full
async def test_arrival_orders_runs_the_messages_behind_a_blocked_key():
    shipping = Shipping()
    changes = [(shipping.changes, Changed(order=1, number=number)) for number in (1, 2)]

    async def invariant(stage: Stage) -> None:
        assert await shipping.applied(1) == [changed.number for changed in stage.published(shipping.changes)][:2]

    await arrival_orders(shipping.app, [(shipping.orders, Placed(order=1)), *changes], invariant)
