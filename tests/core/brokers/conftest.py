"""An application with a topic on each of two brokers, of which one is a Redis that a test can take away."""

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


@dataclass(frozen=True)
class Far:
    """A single Redis behind a proxy."""

    server: OwnServer
    proxy: Proxy

    @property
    def url(self) -> str:
        return f"redis://127.0.0.1:{self.proxy.listen}?lanes=2&member_timeout_seconds=2&request_timeout_seconds=2"


@pytest.fixture
def far(tmp_path: Path) -> Iterator[Far]:
    server = OwnServer(tmp_path / "redis", "redis")
    try:
        with Proxy(free_ports(1, PORTS)[0], server.port) as proxy:
            yield Far(server, proxy)
    finally:
        server.process.kill()


class Shop:
    """Has the topic ``near`` on an embedded broker, and ``far`` on ``legacy``.  Negative orders are given up."""

    def __init__(
        self, folder: Path, legacy: str, *, far: str = "far", far_durability: str | None = "development", **more: Any
    ) -> None:
        urls = {"broker": f"embedded:///{folder}/near.db", "database": f"sqlite:///{folder}/shop.db"}
        self.app = app = Reliamq(load_settings(**urls, brokers={"legacy": legacy}, **more))
        self.near = app.topic("near", Order, key=lambda one: one.account)
        self.far = app.topic(far, Order, key=lambda one: one.account, broker="legacy", durability=far_durability)
        self.handled: dict[str, list[int]] = {"near": [], far: []}
        for name in self.handled:
            self._handle(name)

    def _handle(self, topic: str) -> None:
        @self.app.handler(self.app.topics[topic], group="g", effects="repeatable")
        async def handle(one: Order) -> None:
            if one.number < 0:
                raise DeadLetter("it is negative")
            self.handled[topic].append(one.number)

    async def add(self, numbers: range, *topics: str) -> None:
        async with self.app.transaction() as session:
            for number in numbers:
                for topic in topics:
                    outbox.add(session, self.app.topics[topic], order(number))

    async def dead(self) -> list[str]:
        async with self.app.dead_letters() as desk:
            return [one.message.topic for one in await desk.list()]

    async def until_dead(self, *topics: str) -> None:
        with anyio.fail_after(60):
            while sorted(await self.dead()) != sorted(topics):
                await anyio.sleep(0.05)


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
