"""One process of the application, of the version that Python finds first in its path.

python -m tests.system.upgrade.process TOPIC NAME leaves|serves [THE ONE BEFORE]

It takes over what the one before has left, may leave work for the next one, and then places orders, relays and works
until it is stopped or killed.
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
from reliamq.topics import Topic
from tests.system.upgrade.application import GROUPS, LATE, SHARED, VERSION, Order, Shop
from tests.system.upgrade.released import FIRST_RELEASE

__all__ = ["ENOUGH", "HAS_LEFT"]

HAS_LEFT = "has left its work"
"""What it says when its retries, dead letters and parked order are in their places."""
ENOUGH = "enough"
"""A file by which a test lets all processes place no more orders.  Each answers by one with its id behind that name."""
FAILING = ("soon", "late", "dead")
LONG_FROM = timedelta(seconds=30)


async def live(shop: Shop, *, takes_over: bool, returns: Topic[Order] | None) -> None:
    """Until SIGTERM.  Orders that it places after its work has stopped wait for whoever comes next.

    returns: a topic that nobody receives yet; None: it leaves nothing.
    """
    with anyio.open_signal_receiver(signal.SIGTERM) as signals:
        async with shop.app:
            async with shop.working(), anyio.create_task_group() as tasks:
                if takes_over:
                    await take_over(shop)
                if returns is not None:
                    await leave(shop, returns)
                tasks.start_soon(place_until_enough, shop)
                await anext(signals)
                tasks.cancel_scope.cancel()
            if not Path(ENOUGH).exists():
                await place(shop, 5)


async def take_over(shop: Shop) -> None:
    """Requeue the parked order, replay the dead letters, and send again what was kept."""
    async with shop.app.outbox_store() as store:
        assert await store.requeue(None) == 1
        assert await store.replay(since=timedelta(hours=1)) > 0
    async with shop.app.dead_letters() as desk:
        dead = await desk.list(topic=shop.orders.name)
        assert {one.message.key for one in dead} == {b"dead"}
        assert await desk.replay(dead) >= 2


async def leave(shop: Shop, returns: Topic[Order]) -> None:
    """Leave retries, dead letters and a parked order."""
    for account in FAILING:
        await shop.place(account, fails_in=shop.process)
    await shop.place(returns.name, topic=returns)
    await place(shop, 5)
    while not await is_left(shop):
        await anyio.sleep(0.5)
    logging.info(HAS_LEFT)


async def is_left(shop: Shop) -> bool:
    """Whether all of it is in its place."""
    async with shop.app.outbox_store() as store:
        status = await store.status()
    if (status.waiting, status.parked) != (0, 1) or len(shop.failed) < len(FAILING) * len(shop.groups):
        return False
    async with shop.app.dead_letters() as desk:
        return len(await desk.list(topic=shop.orders.name)) == len(shop.groups)


async def place(shop: Shop, count: int) -> None:
    """Place orders in both ways, some of them behind one that waits."""
    for _ in range(count):
        await shop.publish(shop.process)
        await shop.place("soon")
        await shop.place(random.choice(SHARED))


async def place_until_enough(shop: Shop) -> None:
    """Go on placing orders."""
    while not Path(ENOUGH).exists():
        with anyio.CancelScope(shield=True):  # what was published is counted
            await place(shop, 1)
        await anyio.sleep(0.3)
    Path(f"{ENOUGH} {os.getpid()}").touch()


def leave_early() -> None:
    """Let retries of more than a second leave their place in the topic, as those of more than half a minute do.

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
    """The surroundings are in the environment."""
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
        leave_early()
    anyio.run(main, *sys.argv[1:])
