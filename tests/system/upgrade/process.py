"""One process of the application, of the version that Python finds first in its path.

python -m tests.system.upgrade.process TOPIC NAME leaves|serves [PREDECESSOR]

It takes over the backlog of its predecessor, and may leave a backlog for its successor. It then places, relays and
handles orders until it is stopped or killed.
"""

from __future__ import annotations

import logging
import os
import random
import signal
import sys
from datetime import timedelta
from importlib import import_module
from pathlib import Path

import anyio

from reliamq.database import open_engine
from reliamq.outbox import SqlOutboxStore
from reliamq.topics import Topic
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.support.waiting import eventually
from tests.system.upgrade.application import GROUPS, LATE, SHARED, VERSION, Order, Shop
from tests.system.upgrade.released import FIRST_RELEASE

__all__ = ["BACKLOG_STORED", "STOP_FILE"]

BACKLOG_STORED = "the backlog is stored"
"""Logged when the retries, the dead letters and the parked order are stored."""
STOP_FILE = "enough"
"""This file makes all processes stop placing orders. Each confirms with a file that has its id after this name."""
FAILING = ("soon", "late", "dead")
LONG_FROM = timedelta(seconds=30)


async def live(shop: Shop, *, takes_over: bool, returns: Topic[Order] | None) -> None:
    """Run until SIGTERM, and then place a few more orders for the successor.

    `returns` is a topic without a consumer group, whose order gets parked. If it is None, no backlog is stored.
    """
    with anyio.open_signal_receiver(signal.SIGTERM) as signals:
        async with shop.app:
            async with shop.working(), anyio.create_task_group() as tasks:
                if takes_over:
                    await take_over(shop)
                if returns is not None:
                    await leave(shop, returns)
                tasks.start_soon(place_until_stopped, shop)
                await anext(signals)
                tasks.cancel_scope.cancel()
            if not Path(STOP_FILE).exists():
                await place(shop, 5)


async def take_over(shop: Shop) -> None:
    """Requeue the parked order, replay the dead letters, and replay the kept outbox rows."""
    async with shop.app.outbox_store() as store:
        assert await store.requeue(None) == 1
    # A store without an application, because the application's own leaves out what the groups have handled
    async with open_engine(str(shop.app.settings.database)) as engine:
        assert await SqlOutboxStore(engine, keep=shop.app.settings.outbox.keep).replay(since=timedelta(hours=1)) > 0
    async with shop.app.dead_letters() as queue:
        dead = await queue.list(topic=shop.orders.name)
        assert {record.message.key for record in dead} == {b"dead"}
        assert await queue.replay(dead) >= 2


async def leave(shop: Shop, returns: Topic[Order]) -> None:
    """Leave retries, dead letters and a parked order."""
    for account in FAILING:
        await shop.place(account, fails_in=shop.process)
    await shop.place(returns.name, topic=returns)
    await place(shop, 5)
    await eventually(lambda: is_backlog_stored(shop), PROGRAM_TIMEOUT_SECONDS)
    logging.info(BACKLOG_STORED)


async def is_backlog_stored(shop: Shop) -> bool:
    async with shop.app.outbox_store() as store:
        status = await store.status()
    if (status.waiting, status.parked) != (0, 1) or len(shop.failed) < len(FAILING) * len(shop.groups):
        return False
    async with shop.app.dead_letters() as queue:
        return len(await queue.list(topic=shop.orders.name)) == len(shop.groups)


async def place(shop: Shop, count: int) -> None:
    """Place orders in both ways, some of them behind a blocking retry."""
    for _ in range(count):
        await shop.publish(shop.process)
        await shop.place("soon")
        await shop.place(random.choice(SHARED))


async def place_until_stopped(shop: Shop) -> None:
    while not Path(STOP_FILE).exists():
        with anyio.CancelScope(shield=True):  # every published order must be counted
            await place(shop, 1)
        await anyio.sleep(0.3)
    Path(f"{STOP_FILE} {os.getpid()}").touch()


def lower_long_retry_threshold() -> None:
    """Let retries of more than a second move out of their partition, as those of more than half a minute do.

    For the first release, whose source does not change any more.
    """
    for backend in ("kafka", "rabbitmq", "redis"):
        vars(import_module(f"reliamq_{backend}.consuming.subscription"))["LONG"] = timedelta(seconds=1)


def shop_class() -> type[Shop]:
    """Return the application with native connections if the environment asks for it. No release can import that."""
    if not os.environ["UPGRADE_CONNECTION"]:
        return Shop

    from tests.system.upgrade.native import NativeShop

    return NativeShop


async def main(topic: str, process: str, role: str, before: str = "") -> None:
    """Run the process with the settings from the environment."""
    is_first = role == "leaves" and not before  # it declares a group whose first worker comes later
    async with open_engine(os.environ["RELIAMQ_DATABASE"]) as engine:
        shop = shop_class()(topic, engine, process, GROUPS[:2] if is_first else GROUPS)
        if before:
            shop.handle(shop.topic(f"{topic}-to-{before}"))
        returns = shop.topic(f"{topic}-to-{process}", groups=()) if role == "leaves" else None
        await live(shop, takes_over=bool(before), returns=returns)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    logging.getLogger("aiokafka").setLevel(logging.WARNING)
    if VERSION == FIRST_RELEASE and LATE < LONG_FROM:
        lower_long_retry_threshold()
    anyio.run(main, *sys.argv[1:])
