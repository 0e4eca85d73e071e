"""The shop as a service for `reliamq run` and `reliamq relay`. It must stay as it was written for version 0.3.

python -m tests.system.upgrade.service place|fail|replay
"""

import os
import sys

import anyio
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from tests.support.waiting import eventually
from tests.system.upgrade.application import GROUPS, SHARED, VERSION, Shop

shop = Shop("orders", create_async_engine(os.environ["RELIAMQ_DATABASE"]), VERSION)
app = shop.app


@app.every("* * * * *")
async def report(session: AsyncSession) -> None:
    """Its worker is ready only if it may use the schedule's topic."""


async def place() -> None:
    """Place orders through the outbox, and directly."""
    for account in SHARED * 2:
        await shop.place(account)
        await shop.publish("direct")


async def fail() -> None:
    """Leave a non-blocking retry and a dead letter in each group, which only another version can handle."""
    await shop.place("late", fails_in=VERSION)
    await shop.place("dead", fails_in=VERSION)

    async with app.dead_letters() as queue:

        async def has_all() -> bool:
            return len(await queue.list(topic="orders")) == len(GROUPS)

        await eventually(has_all)


async def replay() -> None:
    async with app.dead_letters() as queue:
        assert await queue.replay(await queue.list(topic="orders")) == len(GROUPS)


async def main(step: str) -> None:
    async with app:
        await {"place": place, "fail": fail, "replay": replay}[step]()


if __name__ == "__main__":
    anyio.run(main, sys.argv[1])
