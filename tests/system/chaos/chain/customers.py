"""Places orders in the shop: steadily, and many at once after each SIGUSR1. It stands for the shop's web server."""

import random
import signal
import sys
from datetime import timedelta

import anyio

from tests.system.chaos.chain.services import shop
from tests.system.chaos.chain.services.shared import BURST_ORDERS, ORDERS_PER_SECOND

PACKING_TIMES = [None, timedelta(seconds=5)]
"""So that some parcels reach the saga before their payment, or even before their order, and some after it."""


async def main(choices):
    def order():
        tasks.start_soon(shop.place_order, choices.randrange(100, 10_000), choices.choice(PACKING_TIMES))

    async def order_steadily():
        while True:
            order()
            await anyio.sleep(1 / ORDERS_PER_SECOND)

    with anyio.open_signal_receiver(signal.SIGUSR1) as signals:
        async with shop.app, anyio.create_task_group() as tasks:
            tasks.start_soon(order_steadily)
            async for _ in signals:
                for _ in range(BURST_ORDERS):
                    order()


if __name__ == "__main__":
    anyio.run(main, random.Random(sys.argv[1]))
