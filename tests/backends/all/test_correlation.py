"""Correlation and causation ids travel through every broker, and into its dead letters."""

from __future__ import annotations

from pathlib import Path

import pytest

from reliamq import DeadLetter, DeadLetterRecord, Delivery
from tests.support.broker_app import Broker, Order, make_app, running_worker
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


@pytest.mark.full
async def test_the_ids_reach_handlers_and_dead_letters(broker: Broker, tmp_path: Path, topic: str) -> None:
    app = make_app(broker, tmp_path, partitions=1)
    orders = app.topic(topic, Order)
    seen: list[tuple[str | None, str | None]] = []
    dead: list[DeadLetterRecord] = []
    app.on_dead_letter(lambda record: dead.append(record))

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order, delivery: Delivery) -> None:
        seen.append((delivery.message.correlation_id, delivery.message.causation_id))
        if order.number == 2:
            raise DeadLetter("the end of the chain")
        await orders.publish(Order(number=2, account="ada"), id="second")

    async with app, running_worker(app):
        await orders.publish(Order(number=1, account="ada"), id="first", correlation_id="Bestellung № 4711")
        await eventually(lambda: dead)

    async with app.dead_letters() as queue:
        (record,) = await queue.list(topic=topic)
    assert set(seen) == {("Bestellung № 4711", None), ("Bestellung № 4711", "first")}
    assert record.message.headers == {"correlationid": "Bestellung № 4711", "causationid": "first"}
