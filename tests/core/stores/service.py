"""An application for worker processes. Its handler records each start and each end in a file."""

import os
from pathlib import Path

import anyio

from reliamq import Delivery, Reliamq
from tests.support.broker_app import Order

ACCOUNTS = 16


def add_handler(app: Reliamq, topic: str, folder: Path) -> Reliamq:
    orders = app.topic(topic, Order, key=lambda order: order.account)

    def record(kind: str, *values: int) -> None:
        with (folder / kind).open("a") as file:
            file.write(" ".join(map(str, values)) + "\n")

    @app.handler(orders, group="billing", effects="repeatable", concurrency=4)
    async def bill(order: Order, delivery: Delivery) -> None:
        record("started", order.number, delivery.attempt, delivery.crashes, os.getpid())
        await anyio.sleep(0.2 if (folder / "slowly").exists() else 0)
        while (folder / "hold").exists():
            await anyio.sleep(0.05)
        record("done", order.number)

    return app


app = add_handler(Reliamq(), os.environ.get("SERVICE_TOPIC", "orders"), Path())
