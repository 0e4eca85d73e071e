"""Builds small services for tests. Those in one folder share a broker, and each name has its own database."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import DeadLetter, Reliamq, Saga, SagaContext, Settings, outbox
from reliamq.operations.audit import audit_all
from reliamq.spi import Finding, GroupSpec, TopicSpec
from tests.support.outbox import running
from tests.support.waiting import eventually

POISON = -1


class Order(BaseModel):
    number: int


class Checkout(BaseModel):
    number: int


def broker_in(folder: Path, name: str = "old") -> str:
    return f"embedded:///{folder}/{name}-broker.db"


class Service:
    """One version of a service with one topic. Each instance is a new application, like a new process.

    Args:
        folder: Has the embedded broker and the SQLite database, unless the settings name other servers.
        name: The name of the database.
        topic: The name of the topic, which carries `Order`.
        handles: The groups with a handler. It appends the order's number to `handled`, and dead-letters `POISON`.
        effects: The handlers' `effects`.
        sagas: The names of the sagas that an order starts. They append to `handled` too.
        topic_options: Further arguments of the topic.
        tenants: The application's tenant function.
        app_options: Further arguments of the application, such as `backend` or `lifespan`.
        **settings: Further settings.
    """

    def __init__(
        self,
        folder: Path,
        name: str = "shop",
        *,
        topic: str = "orders",
        handles: Iterable[str] = (),
        effects: str = "transaction",
        sagas: Iterable[str] = (),
        topic_options: dict[str, Any] | None = None,
        tenants: Any = None,
        app_options: dict[str, Any] | None = None,
        **settings: Any,
    ) -> None:
        defaults = {"broker": broker_in(folder), "database": f"sqlite:///{folder}/{name}.db", "relay": {"poll": 0.05}}
        self.app = Reliamq(Settings(**{**defaults, **settings}), tenants=tenants, **app_options or {})
        self.orders = self.app.topic(topic, Order, **topic_options or {})
        self.handled: list[int] = []

        for group in handles:
            self._add_handler(group, effects)
        for saga in sagas:
            self._add_saga(saga)

    def _add_handler(self, group: str, effects: str) -> None:
        async def handle(order: Order) -> None:
            if order.number == POISON:
                raise DeadLetter("poison")
            self.handled.append(order.number)

        async def handle_in_transaction(order: Order, session: AsyncSession) -> None:
            await handle(order)

        function = handle_in_transaction if effects == "transaction" else handle
        self.app.handler(self.orders, group=group, effects=effects)(function)

    def _add_saga(self, name: str) -> None:
        saga = Saga(name, Checkout)

        @saga.start(self.orders, id=lambda order: str(order.number))
        def charge(order: Order, context: SagaContext) -> Checkout:
            self.handled.append(order.number)
            return Checkout(number=order.number)

        self.app.include_saga(saga)

    async def start(self) -> None:
        """Open and close the application."""
        async with self.app:
            pass

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Open the application, and run its worker and its relay during the block."""
        async with self.app, running(self.app.run_worker, self.app.run_relay):
            yield

    async def publish(self, numbers: Iterable[int]) -> None:
        async with self.app:
            for number in numbers:
                await self.orders.publish(Order(number=number))

    async def add(self, numbers: Iterable[int], delay: timedelta | None = None) -> None:
        """Add messages to the outbox of the open application."""
        async with self.app.transaction() as session:
            for number in numbers:
                outbox.add(session, self.orders, Order(number=number), **({"delay": delay} if delay else {}))

    async def wait_until_sent(self) -> None:
        async def is_empty() -> bool:
            async with self.app.outbox_store() as store:
                return not (await store.status()).waiting

        await eventually(is_empty)

    async def relay(self, numbers: Iterable[int]) -> None:
        async with self.app, running(self.app.run_relay):
            await self.add(numbers)
            await self.wait_until_sent()

    async def work(self) -> None:
        """Run a worker until its groups have no backlog."""

        async def is_idle() -> bool:
            return not any(group.unfinished for group in (await self.app.status()).groups or ())

        async with self.app, running(self.app.run_worker):
            await eventually(is_idle)

    async def groups(self) -> set[str]:
        """Return which of the groups `billing` and `mail` the broker has for the topic."""
        spec = TopicSpec(self.orders.name, (GroupSpec("billing"), GroupSpec("mail")), self.app.required_durability)
        async with self.app.backend.status() as reader:
            return {status.group for status in await reader.read([spec])}

    async def audit(self, text: str) -> Sequence[Finding]:
        """Return the findings of `reliamq audit` that contain a text."""
        return [finding for finding in await audit_all(self.app) if text in str(finding)]


def logged(caplog: pytest.LogCaptureFixture, text: str, level: int = logging.WARNING) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= level and text in record.getMessage()]
