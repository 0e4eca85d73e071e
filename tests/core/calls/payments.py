"""A payment service with an external call, and a provider that records its requests."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import uuid4

import anyio
from pydantic import BaseModel
from sqlalchemy import Column, Integer, MetaData, String, Table, select
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import IdempotencyKey, Reliamq, Settings, Topic, outbox
from reliamq.database import open_engine
from tests.support.waiting import eventually

metadata = MetaData()
receipts = Table("receipts", metadata, Column("number", Integer), Column("reference", String(100)))


class Charge(BaseModel):
    number: int = 1


class Paid(BaseModel):
    number: int
    reference: str


@dataclass(frozen=True)
class Receipt:
    reference: str


class Provider:
    """Records the key of each request, and gives each request its own reference."""

    def __init__(self) -> None:
        self.keys: list[str] = []

    def charge(self, key: str) -> Receipt:
        self.keys.append(key)
        return Receipt(f"request {len(self.keys)}")


class Payments:
    """An application without handlers. The options are those of `Reliamq`."""

    def __init__(self, settings: Settings | None = None, **options: Any) -> None:
        self.app = Reliamq(settings or Settings(), **options)
        self.charges = self.app.topic("charges", Charge, key=lambda _: "account", groups=["payments"])
        self.paid = self.app.topic("paid", Paid, groups=["shop"])
        self.provider = Provider()
        self.app.provide(Provider, self.provider)
        self.app.provide(Topic, self.paid)

    def register(self, call: Callable[..., Any], handler: Callable[..., Any] | None = None, **options: Any) -> None:
        register = self.app.handler(self.charges, group="payments", effects="transaction", call=call, **options)
        register(handler or store)

    async def stored(self, tenant: str | None = None) -> list[str]:
        async with self.app.transaction(tenant=tenant) as session:
            return list(await session.scalars(select(receipts.c.reference).order_by(receipts.c.number)))

    async def until_stored(self, count: int) -> list[str]:
        async def has_enough() -> bool:
            return len(await self.stored()) >= count

        await eventually(has_enough)
        return await self.stored()

    @asynccontextmanager
    async def working(self) -> AsyncIterator[None]:
        """Open the application, and run a worker during the block."""
        await create_receipts(str(self.app.settings.database))

        stop = anyio.Event()
        async with self.app, anyio.create_task_group() as tasks:
            tasks.start_soon(self.app.run_worker, stop)
            yield
            stop.set()

    def record_attempts(self) -> list[Exception | None]:
        """Return a list that receives the error of each finished attempt, or None."""
        attempts: list[Exception | None] = []

        @self.app.middleware
        async def record(_: object, call_next: Callable[[], Awaitable[None]]) -> None:
            try:
                await call_next()
            except Exception as error:
                attempts.append(error)
                raise
            attempts.append(None)

        return attempts


def local_settings(folder: Path, **values: Any) -> Settings:
    """Return settings with a new memory broker and a SQLite file, unless `values` say otherwise."""
    return Settings(**{"broker": f"memory://{uuid4()}", "database": f"sqlite:///{folder}/app.db", **values})


async def create_receipts(url: str) -> None:
    async with open_engine(url) as engine, engine.begin() as connection:
        await connection.run_sync(metadata.create_all)


async def charge_card(charge: Charge, provider: Provider, key: IdempotencyKey) -> Receipt:
    return provider.charge(key)


def charge_card_in_thread(provider: Provider, key: IdempotencyKey) -> Receipt:
    return provider.charge(key)


async def store(charge: Charge, receipt: Receipt, session: AsyncSession, paid: Topic) -> None:
    await session.execute(receipts.insert().values(number=charge.number, reference=receipt.reference))
    outbox.add(session, paid, Paid(number=charge.number, reference=receipt.reference))


def store_in_thread(charge: Charge, receipt: Receipt, session: Session, paid: Topic) -> None:
    session.execute(receipts.insert().values(number=charge.number, reference=receipt.reference))
    outbox.add(session, paid, Paid(number=charge.number, reference=receipt.reference))
