"""A relay limits the rows of one key in a batch only if the broker needs a round trip for each of them."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from reliamq import outbox
from reliamq.spi import OutboxClaims, OutboxRow
from tests.support.broker_app import Broker, Order, make_app
from tests.support.brokers import only_on
from tests.support.outbox import running
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
ORDERS = 500
SENT_IN_WAVES = ("rabbitmq", "nats")


class RecordingStore:
    """Records the number of confirmed rows in each batch."""

    def __init__(self, store: OutboxClaims) -> None:
        self.batches: list[int] = []
        self.claim = store.claim
        self.clean = store.clean
        self._store = store

    async def settle(self, relay: str, *, confirmed: Sequence[OutboxRow], rejected: Any) -> None:
        await self._store.settle(relay, confirmed=confirmed, rejected=rejected)
        self.batches.append(len(confirmed))


@only_on("rabbitmq")
async def test_the_batches_of_a_hot_key(broker: Broker, topic: str, tmp_path: Path) -> None:
    app = make_app(broker, tmp_path)
    orders = app.topic(topic, Order, key=lambda order: order.account)

    @app.handler(orders, group="g", effects="repeatable")
    async def ignore(order: Order) -> None:
        pass

    async with app, app.outbox_store() as store:
        async with app.transaction() as session:
            for number in range(ORDERS):
                outbox.add(session, orders, Order(number=number, account="hot"))

        recording = RecordingStore(store)
        async with running(partial(app.run_relay, store=recording)):
            await eventually(lambda: sum(recording.batches) >= ORDERS)

    if broker.name in SENT_IN_WAVES:
        assert max(recording.batches) <= ORDERS // 10
    else:
        assert max(recording.batches) >= ORDERS * 0.9
