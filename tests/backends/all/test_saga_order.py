"""A saga applies a backlog in the order of each key, on every broker (G3)."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.core.sagas.notebook import rows
from tests.core.sagas.shipping import Changed, Placed, Shipping
from tests.support.broker_app import Broker, make_app, running_worker
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
ORDERS = range(30)


@pytest.mark.full
async def test_the_changes_in_a_backlog_keep_their_order(broker: Broker, tmp_path: Path) -> None:
    shipping = Shipping(make_app(broker, tmp_path, partitions=1))

    async def is_done() -> bool:
        return await rows(shipping.app, "SELECT count(*) FROM reliamq_saga_step") == [(4 * len(ORDERS),)]

    async with shipping.app:
        for order in ORDERS:
            await shipping.orders.publish(Placed(order=order))
        for order in reversed(ORDERS):
            for number in (1, 2, 3):
                await shipping.changes.publish(Changed(order=order, number=number))

        async with running_worker(shipping.app):
            await eventually(is_done)

        assert [await shipping.applied(order) for order in ORDERS] == [[1, 2, 3]] * len(ORDERS)


@pytest.mark.soak
@pytest.mark.parametrize("broker", [pytest.param("rabbitmq", marks=pytest.mark.xdist_group("rabbitmq"))], indirect=True)
async def test_messages_without_a_start_leave_a_full_read_ahead_buffer(broker: Broker, tmp_path: Path) -> None:
    shipping = Shipping(make_app(broker, tmp_path, partitions=1))

    async with shipping.app:
        await shipping.orders.publish(Placed(order=0))
        for order in reversed(range(300)):
            for number in (1, 2, 3):
                await shipping.changes.publish(Changed(order=order, number=number))

        async with running_worker(shipping.app):
            await eventually(lambda: shipping.applied(0), seconds=600)
