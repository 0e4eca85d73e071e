"""A worker with a keyed topic. For each line of input, it prints its findings about keys."""

import sys
from pathlib import Path

import anyio
import anyio.to_thread
from pydantic import BaseModel

from reliamq import Reliamq, Settings


class Order(BaseModel):
    number: int
    account: str


def create_app(folder, name, key):
    app = Reliamq(Settings(broker=f"embedded:///{folder}/broker.db", database=f"sqlite:///{folder}/{name}.db"))

    @app.handler(app.topic("orders", Order, key=key), group=name, effects="repeatable")
    async def handle(order: Order) -> None:
        pass

    return app


async def key_findings(app):
    return " ".join(finding.why for finding in (await app.status()).findings if finding.setting == "the key")


async def main(folder):
    app = create_app(folder, "old", lambda order: order.account)
    stop = anyio.Event()

    async with app, anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_worker, stop)
        while await anyio.to_thread.run_sync(sys.stdin.readline):
            sys.stdout.write(f"{await key_findings(app)}\n")
            sys.stdout.flush()
        stop.set()


if __name__ == "__main__":
    anyio.run(main, Path(sys.argv[1]))
