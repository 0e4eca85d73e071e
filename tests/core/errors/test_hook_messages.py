"""The messages that `@app.on_dead_letter` hooks send without `id=`."""

import anyio
import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import DeadLetter, Reliamq, outbox
from reliamq.testing import run
from tests.support.local_app import Cancelled, Order, settings
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


class Shop:
    """Every order is dead-lettered, and every cancellation is refunded."""

    def __init__(self, folder, groups=("billing",)):
        self.app = Reliamq(settings(f"embedded:///{folder}/broker.db", folder))
        self.orders = self.app.topic("orders", Order)
        self.cancellations = self.app.topic("cancellations", Cancelled, key=lambda _: "all")
        self.refunds = []

        for group in groups:

            @self.app.handler(self.orders, group=group, effects="repeatable")
            async def refuse(order: Order) -> None:
                raise DeadLetter("declined")

        @self.app.handler(self.cancellations, group="refunds", effects="transaction")
        async def refund(cancelled: Cancelled, session: AsyncSession) -> None:
            self.refunds.append(cancelled.number)

    async def cancel(self, *numbers):
        async with self.app.transaction() as session:
            for number in numbers:
                outbox.add(session, self.cancellations, Cancelled(number=number))


@pytest.mark.full
@pytest.mark.parametrize(("repeated", "expected"), [([1, 2], [1, 2]), ([2], [1, 2]), ([1, 1, 2], [1, 1, 2])])
async def test_a_hook_that_is_interrupted_and_called_again_has_each_effect_once(tmp_path, repeated, expected):
    shop = Shop(tmp_path)
    first_worker = anyio.CancelScope()

    @shop.app.on_dead_letter
    async def cancel(record):
        if first_worker.cancel_called:
            await shop.cancel(*repeated)
        else:
            await shop.cancel(1)
            first_worker.cancel()
            await anyio.sleep_forever()

    stop = anyio.Event()
    async with shop.app, anyio.create_task_group() as tasks:
        await shop.orders.publish(Order(number=1))
        with first_worker:
            await shop.app.run_worker(stop)

        tasks.start_soon(shop.app.run_worker, stop)
        tasks.start_soon(shop.app.run_relay, stop)
        await eventually(lambda: 2 in shop.refunds)
        stop.set()

    assert shop.refunds == expected


@pytest.mark.full
async def test_equal_messages_of_other_hooks_groups_orders_and_replays_all_take_effect(tmp_path):
    shop = Shop(tmp_path, groups=("billing", "shipping"))

    @shop.app.on_dead_letter
    async def through_the_outbox(record):
        await shop.cancel(1)

    @shop.app.on_dead_letter
    async def directly(record):
        await shop.cancellations.publish(Cancelled(number=1))

    async with run(shop.app) as stage:
        for _ in range(2):
            await stage.publish(shop.orders, Order(number=1))
        await stage.settled()
        assert len(shop.refunds) == 8

        for expected in (16, 24):
            async with shop.app.dead_letters() as queue:
                await queue.replay(await queue.list())
            await stage.settled()
            assert len(shop.refunds) == expected
