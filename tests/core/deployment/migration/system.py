"""Two services with their own SQLite databases, on in-memory brokers that can go down, for tests in virtual time.

The shop places orders through its outbox. Billing charges each order, and publishes a receipt, which the shop files.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import anyio
import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import DeadLetter, Reliamq, RetryAfter, Settings, outbox
from reliamq.settings import RelaySettings
from reliamq.spi import Capabilities, Delivery, Durability
from tests.support.leases import shorten_extended_lease
from tests.support.memory_log import Fault, FaultyLog, MemoryBroker
from tests.support.waiting import eventually

OLD = "memory-log://old"
NEW = "memory-log://new"
# Without `survives_restart` there are no checkpoints, which would take most of the processor time
CAPABILITIES = Capabilities(
    Durability.FSYNCED, networked=True, survives_restart=False, default_durability=Durability.FSYNCED
)
ACCOUNTS = 5
ORDER_SECONDS = 1.0
STATUS_SECONDS = 4
LIMIT_SECONDS = 600


class Order(BaseModel):
    number: int
    account: int
    behavior: str = "succeed"


class Receipt(BaseModel):
    number: int
    account: int


class Deployment:
    """One running process of a service."""

    def __init__(self, app: Reliamq, *, has_worker: bool, has_relay: bool) -> None:
        self.app = app
        self._stop = anyio.Event()
        self._opened = asyncio.Event()
        self._task = asyncio.create_task(self._run(has_worker, has_relay))

    async def _run(self, has_worker: bool, has_relay: bool) -> None:
        async with self.app, anyio.create_task_group() as tasks:
            if has_worker:
                tasks.start_soon(self.app.run_worker, self._stop)
            if has_relay:
                tasks.start_soon(self.app.run_relay, self._stop)

            self._opened.set()
            await self._stop.wait()

    async def wait_until_open(self) -> None:
        await eventually(lambda: self._opened.is_set() or (self._task.done() and self._task.result()))

    async def stop(self) -> None:
        self._stop.set()
        await self._task


class System:
    """The brokers, the services, and a record of all effects.

    Attributes:
        down: The URLs of the brokers that are unavailable.
        frozen: The URLs of the brokers that do not respond.
        placed: When each order was committed, by number.
        charged: The orders in the order of their charges, each with its time.
        filed: The receipts in the order in which the shop has filed them.
        rejects: Whether billing dead-letters the orders that ask for it.
        handler_seconds: How long a charge takes.
    """

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.brokers = defaultdict[str, MemoryBroker](MemoryBroker)
        self.capabilities = CAPABILITIES
        self.down: set[str] = set()
        self.frozen: set[str] = set()
        self.placed: dict[int, float] = {}
        self.charged: list[tuple[Order, float]] = []
        self.filed: list[Receipt] = []
        self.rejects = True
        self.handler_seconds = 0.0
        self.running: dict[str, list[Deployment]] = defaultdict(list)
        self._folder = folder
        self._numbers = itertools.count(1)
        self._deploying = asyncio.Lock()
        monkeypatch.setattr("reliamq.brokers.factory.open_backend", lambda url, _: self.backend(url))
        shorten_extended_lease(monkeypatch)  # two idle minutes would dominate the processor time

    def backend(self, url: str):
        """Return a new client. URLs that differ only in their query lead to the same broker."""
        address = url.partition("?")[0]
        backend = self.brokers[address].backend(lambda *_: Fault.LOST_REQUEST if self.down & {address, url} else None)

        async def transmit() -> None:
            await asyncio.sleep(0)
            while address in self.frozen:  # in virtual time
                await asyncio.sleep(1)

        def connect() -> FaultyLog:
            log = backend.make_log()
            log.transmit = transmit
            return log

        return replace(backend, url=url, capabilities=self.capabilities, make_log=connect)

    def create_app(self, service: str, broker: str, previous: str | None = None, **settings) -> Reliamq:
        database = f"sqlite:///{self._folder}/{service}.db"
        relay = RelaySettings(poll=timedelta(seconds=0.5))  # idle polls would dominate the processor time
        app = Reliamq(
            Settings(
                broker=broker, previous_broker=previous, database=database, source=service, relay=relay, **settings
            )
        )
        orders = app.topic("orders", Order, key=lambda order: order.account, groups=["billing"])
        receipts = app.topic("receipts", Receipt, key=lambda receipt: receipt.account, groups=["shop"])

        if service == "billing":

            @app.handler(orders, group="billing", effects="transaction")
            async def charge(order: Order, session: AsyncSession, delivery: Delivery) -> None:
                if order.behavior == "reject" and self.rejects:
                    raise DeadLetter("the card is blocked")
                if order.behavior.startswith("retry") and delivery.attempt == 1:
                    raise RetryAfter(timedelta(seconds=int(order.behavior.split()[1])))

                outbox.add(session, receipts, Receipt(number=order.number, account=order.account))
                self.charged.append((order, time.monotonic()))

            @app.middleware
            async def take_time(delivery: Delivery, call_next: Callable) -> None:
                await anyio.sleep(self.handler_seconds)
                await call_next()

        if service == "shop":

            @app.handler(receipts, group="shop", effects="transaction")
            async def file(receipt: Receipt, session: AsyncSession) -> None:
                self.filed.append(receipt)

        return app

    async def start(
        self, service: str, broker: str, previous: str | None = None, *, has_worker: bool = True, has_relay: bool = True
    ) -> Deployment:
        """Start another process of a service."""
        deployment = Deployment(self.create_app(service, broker, previous), has_worker=has_worker, has_relay=has_relay)
        await deployment.wait_until_open()
        self.running[service].append(deployment)
        return deployment

    async def deploy(self, service: str, broker: str, previous: str | None = None) -> None:
        """Start a process with these settings, and then stop the others of its service, as a rolling deploy does."""
        new = await self.start(service, broker, previous)
        await self.stop(service, keep=new)

    async def stop(self, service: str, keep: Deployment | None = None) -> None:
        async with self._deploying:
            stopping = [deployment for deployment in self.running[service] if deployment is not keep]
            self.running[service] = [keep] if keep else []

        for deployment in stopping:
            await deployment.stop()

    def app(self, service: str) -> Reliamq:
        return self.running[service][-1].app

    async def place(self, behavior: str = "succeed", **options) -> int:
        """Commit an order in the shop, and return its number."""
        number = next(self._numbers)
        order = Order(number=number, account=number % ACCOUNTS, behavior=behavior)

        async with self._deploying:
            app = self.app("shop")
            async with app.transaction() as session:
                outbox.add(session, app.topics["orders"], order, **options)

        self.placed[number] = time.monotonic()
        return number

    @asynccontextmanager
    async def under_load(self) -> AsyncIterator[None]:
        """Place orders during the block."""
        is_running = True

        async def place_orders() -> None:
            while is_running:
                await self.place()
                await anyio.sleep(ORDER_SECONDS)

        task = asyncio.create_task(place_orders())
        try:
            yield
        finally:
            is_running = False
            await task

    async def migration(self, service: str = "shop"):
        return (await self.app(service).status()).migration

    async def wait_for_state(self, *states: str, topic: str | None = None, service: str = "shop") -> None:
        """Wait until one topic, or every topic, is in one of these states."""
        lines: list[str] = []

        async def has_state() -> bool:
            await anyio.sleep(STATUS_SECONDS)
            migration = await self.migration(service)
            lines[:] = migration.lines()
            return all(each.state in states for name, each in migration.topics.items() if topic in (None, name))

        await eventually(has_state, LIMIT_SECONDS, describe=lambda: "\n".join(lines))

    async def assert_every_order_is_finished_once_and_in_order(self) -> None:
        await eventually(
            lambda: len(self.filed) >= len(self.placed),
            LIMIT_SECONDS,
            describe=lambda: f"missing: {sorted(self.placed.keys() - {receipt.number for receipt in self.filed})}",
        )

        orders = [order for order, _ in self.charged]
        assert sorted(order.number for order in orders) == sorted(self.placed)
        assert sorted(receipt.number for receipt in self.filed) == sorted(self.placed)

        for account in range(ACCOUNTS):
            numbers = [order.number for order in orders if order.account == account and order.behavior == "succeed"]
            assert numbers == sorted(numbers)
            charged = [order.number for order in orders if order.account == account]
            assert [receipt.number for receipt in self.filed if receipt.account == account] == charged
