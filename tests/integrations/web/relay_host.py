"""A web application with a relay. As a program, it runs until it is killed: `relay_host DATABASE BROKER`."""

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
from starlette.applications import Starlette

from reliamq import Reliamq, Settings, outbox
from reliamq.spi import Backend
from reliamq.starlette import attach
from tests.support.jobs import runner_of
from tests.support.outbox import Order
from tests.support.waiting import eventually


class Host:
    def __init__(self, url: str, broker: str | Backend, topic: str = "orders", **relay: object) -> None:
        if isinstance(broker, str):
            self.app = Reliamq(Settings(database=url, broker=broker, relay=relay))
        else:
            self.app = Reliamq(Settings(database=url, relay=relay), backend=broker)
        self.topic = self.app.topic(topic, Order, groups=["billing"])

    @property
    def is_active(self) -> bool:
        return any(job.name == "group-recording" for job in runner_of(self.app).jobs)

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[Host]:
        api = Starlette()
        attach(api, self.app)
        async with api.router.lifespan_context(api):
            await eventually(lambda: self.app.health().ready)
            yield self

    async def commit(self) -> None:
        async with self.app.transaction() as session:
            outbox.add(session, self.topic, Order(account="a", number=0))


async def main() -> None:
    async with Host(sys.argv[1], sys.argv[2], poll="1h").serving():
        await anyio.sleep_forever()


if __name__ == "__main__":
    anyio.run(main)
