"""Handlers receive dataclasses and msgspec structs."""

from __future__ import annotations

from dataclasses import dataclass, replace
from decimal import Decimal

import pytest
from msgspec import Struct

from reliamq import Batch, InBody, Plain, Reliamq, Topic, outbox
from reliamq.encryption import Keyring
from reliamq.testing import run

pytestmark = pytest.mark.anyio


@dataclass(frozen=True, slots=True)
class Placed:
    order_id: int


class Paid(Struct, rename="camel", tag=True):
    order_id: int
    amount: Decimal


@pytest.mark.full
@pytest.mark.parametrize("encryption", [None, Keyring({"a": b"k" * 32})])
async def test_messages_from_the_outbox_reach_single_and_batch_handlers(encryption):
    app = Reliamq()
    orders = app.topic("orders", Placed, Paid, key=lambda event: event.order_id, encryption=encryption)
    sent = [Placed(1), Paid(1, Decimal("0.10"))]
    single = []
    batched = []

    @app.handler(orders, group="audit", effects="repeatable")
    async def audit(event: Placed | Paid) -> None:
        single.append(event)

    @app.handler(orders, group="report", effects="repeatable", batch=Batch())
    async def report(events: list[Placed | Paid]) -> None:
        batched.extend(events)

    async with run(app) as stage:
        async with app.transaction() as session:
            for event in sent:
                outbox.add(session, orders, event)
        await stage.settled()

        assert single == batched == stage.published(orders) == sent


@pytest.mark.full
@pytest.mark.parametrize("model", [Placed(1), Paid(1, Decimal(1))])
async def test_an_invalid_body_is_dead_lettered(model):
    app = Reliamq()
    orders = app.topic("orders", Placed, Paid)

    @app.handler(orders, group="audit", effects="repeatable")
    async def audit(event: Placed | Paid) -> None: ...

    async with run(app) as stage:
        await app.publish(replace(orders.message(model), body=b'{"order_id": [], "orderId": []}'))
        await stage.settled()

        assert "field 'order" in stage.dead_letters[0].reason


@pytest.mark.parametrize("name", ["order_id", "orderId"])
def test_an_external_topic_finds_a_renamed_field_under_both_names(name):
    orders = Topic("orders", Paid, external=Plain(type=InBody("type"), id=InBody(name)))

    assert orders.message(Paid(7, Decimal(1))).id == "Paid 7"
    assert orders.parse(b'{"orderId": "7", "amount": "1"}') == Paid(7, Decimal(1))
