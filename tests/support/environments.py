"""One service that can be deployed in several environments, and a view of what its servers store."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import anyio
import pytest
from sqlalchemy import MetaData, select

from reliamq import ConfigurationError, Reliamq, Settings, outbox
from reliamq.database import open_sync_engine
from tests.support.local_app import Order
from tests.support.waiting import eventually


class Shop:
    """An application whose servers are files in `folder`, unless the settings name others."""

    def __init__(self, folder: Path, environment: str | None, *, tenants=None, group="billing", **settings) -> None:
        own = folder / (environment or "laptop")
        settings = {"broker": f"embedded:///{own}-broker.db", "database": f"sqlite:///{own}.db", **settings}
        self.broker = settings["broker"]
        self.database = settings["database"]
        self.app = Reliamq(Settings(environment=environment, **settings), tenants=tenants)
        self.orders = self.app.topic("orders", Order, partitions=1)
        self.handled: list[int] = []

        @self.app.handler(self.orders, group=group, effects="lease" if self.database else "repeatable")
        async def bill(order: Order) -> None:
            self.handled.append(order.number)

    async def open(self) -> None:
        async with self.app:
            pass

    async def add(self, number: int, *, tenant: str | None = None, **options) -> None:
        async with self.app.transaction(tenant=tenant) as session:
            outbox.add(session, self.orders, Order(number=number), id=f"order-{number}", **options)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        stop = anyio.Event()
        async with self.app, anyio.create_task_group() as tasks:
            tasks.start_soon(self.app.run_worker, stop)
            tasks.start_soon(self.app.run_relay, stop)
            yield
            stop.set()

    async def process(self, number: int) -> None:
        async with self.running():
            await self.add(number)
            await eventually(lambda: number in self.handled, seconds=180)

    async def findings(self) -> list:
        return [finding for finding in (await self.app.status()).findings if finding.setting == "environment"]


def refused(server: str = ""):
    return pytest.raises(ConfigurationError, match=f"{server}.* belongs to environment 'production'")


def contents(url: str) -> dict[str, list[str]]:
    """Return the rows of every table of a database, or of an embedded broker."""
    with open_sync_engine(url.replace("embedded:", "sqlite:")) as engine, engine.connect() as connection:
        metadata = MetaData()
        metadata.reflect(connection)
        rows = {name: connection.execute(select(table)).all() for name, table in metadata.tables.items()}
    return {name: sorted(repr(tuple(row)) for row in found) for name, found in rows.items()}
