"""An application with a topic on each of two brokers, one of which is a Redis that a test can disconnect."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import anyio
import pytest

from reliamq import DeadLetter, Reliamq, outbox
from reliamq.settings import load_settings
from tests.support.broker_app import Order
from tests.support.servers.cluster import free_ports
from tests.support.servers.own_redis import PORTS, OwnServer
from tests.support.servers.proxy import Proxy
from tests.support.waiting import eventually


@dataclass(frozen=True)
class ProxiedRedis:
    """A single Redis behind a proxy."""

    server: OwnServer
    proxy: Proxy

    @property
    def url(self) -> str:
        return f"redis://127.0.0.1:{self.proxy.listen}?partitions=2&member_timeout_seconds=5&request_timeout_seconds=5"


@pytest.fixture
def remote(tmp_path: Path) -> Iterator[ProxiedRedis]:
    server = OwnServer(tmp_path / "redis", "redis")
    try:
        with Proxy(free_ports(1, PORTS)[0], server.port) as proxy:
            yield ProxiedRedis(server, proxy)
    finally:
        server.process.kill()


class Shop:
    """Has the topic `local` on an embedded broker, and `remote` on `legacy`. Negative orders are dead-lettered."""

    def __init__(
        self,
        folder: Path,
        legacy: str,
        *,
        remote: str = "remote",
        remote_durability: str | None = "development",
        **settings: Any,
    ) -> None:
        urls = {"broker": f"embedded:///{folder}/local.db", "database": f"sqlite:///{folder}/shop.db"}
        self.app = app = Reliamq(load_settings(**urls, brokers={"legacy": legacy}, **settings))
        self.local = app.topic("local", Order, key=lambda order: order.account)
        self.remote = app.topic(
            remote, Order, key=lambda order: order.account, broker="legacy", durability=remote_durability
        )
        self.handled: dict[str, list[int]] = {"local": [], remote: []}
        for name in self.handled:
            self._handle(name)

    def _handle(self, topic: str) -> None:
        @self.app.handler(self.app.topics[topic], group="g", effects="repeatable")
        async def handle(order: Order) -> None:
            if order.number < 0:
                raise DeadLetter("it is negative")
            self.handled[topic].append(order.number)

    async def add(self, numbers: range, *topics: str) -> None:
        async with self.app.transaction() as session:
            for number in numbers:
                for topic in topics:
                    outbox.add(session, self.app.topics[topic], order(number))

    async def dead_letter_topics(self) -> list[str]:
        async with self.app.dead_letters() as queue:
            return [record.message.topic for record in await queue.list()]

    async def wait_for_dead_letters(self, *topics: str) -> None:
        async def has_dead_letters() -> bool:
            return sorted(await self.dead_letter_topics()) == sorted(topics)

        await eventually(has_dead_letters)


def order(number: int) -> Order:
    return Order(number=number, account="ada")


@asynccontextmanager
async def serving(app: Reliamq) -> AsyncIterator[None]:
    """Open the application, and run its worker and its relay, which must stop cleanly at the end."""
    stop = anyio.Event()
    async with app, anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_worker, stop)
        tasks.start_soon(app.run_relay, stop)
        yield
        stop.set()
