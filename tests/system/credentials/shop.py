"""An application under load, whose credentials a test rotates."""

from __future__ import annotations

import itertools
import os
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import anyio
import anyio.to_thread
import pytest
from sqlalchemy.exc import SQLAlchemyError

from reliamq import BrokerUnavailable, Delivery, Rejected, Reliamq, Settings, Unconfirmed, outbox
from tests.support.broker_app import Order
from tests.support.waiting import eventually

OLD_PASSWORD = "old-s3cret"  # noqa: S105
NEW_PASSWORD = "new s3cret/%41@:#"  # noqa: S105  # it is not percent-encoded in a file
OUTAGES = (BrokerUnavailable, Rejected, Unconfirmed, SQLAlchemyError, OSError)
ACCOUNTS = 8


def replace_file(path: Path, content: str | bytes) -> Path:
    """Write a file atomically."""
    temporary = path.with_suffix(".new")
    temporary.write_bytes(content if isinstance(content, bytes) else f"{content}\n".encode())
    os.replace(temporary, path)
    return path


@dataclass(frozen=True)
class Account:
    """A user of a server. Both functions may block.

    Attributes:
        set_password: Changes the password on the server.
        disconnect: Closes the user's connections.
    """

    set_password: Callable[[str], object]
    disconnect: Callable[[], object]


class Shop:
    """Publishes orders through the outbox and directly, and records how they are handled.

    Attributes:
        sent: The numbers of the orders that were committed or confirmed.
        failures: For each handled order, how many of its attempts have counted as failures.
    """

    def __init__(self, **settings: Any) -> None:
        # A single counted rejection would park a row
        self.app = Reliamq(Settings(relay={"attempts": 1, **settings.pop("relay", {})}, **settings))
        self.orders = self.app.topic(f"test-{uuid.uuid4()}", Order, key=lambda order: order.account)
        self.sent: set[int] = set()
        self.failures: dict[int, int] = {}
        self._numbers = itertools.count()

    def handle_with(self, effects: Any) -> Shop:
        @self.app.handler(self.orders, group="books", effects=effects)
        async def book(order: Order, delivery: Delivery) -> None:
            self.record(order, delivery)

        return self

    def record(self, order: Order, delivery: Delivery) -> None:
        self.failures[order.number] = delivery.failures

    @asynccontextmanager
    async def under_load(self) -> AsyncIterator[None]:
        """Run the application during the block. Afterwards, wait until every order that was sent is handled."""
        stop = anyio.Event()
        stop_sending = anyio.Event()
        async with self.app:
            await self.app.create_tables()
            async with anyio.create_task_group() as services:
                services.start_soon(self.app.run_worker, stop)
                services.start_soon(self.app.run_relay, stop)
                async with anyio.create_task_group() as senders:
                    senders.start_soon(self._send_until, stop_sending, self._add_to_outbox)
                    senders.start_soon(self._send_until, stop_sending, self.orders.publish)
                    await self.progress()
                    yield
                    stop_sending.set()

                await eventually(lambda: self.sent <= self.failures.keys())
                stop.set()

    async def progress(self) -> None:
        """Wait until orders that are not sent yet have been handled."""
        first = next(self._numbers)
        await eventually(lambda: sum(number > first for number in list(self.failures)) >= 10)

    async def rotate(self, account: Account, file: Path, caplog: pytest.LogCaptureFixture, *, reporter: str) -> None:
        """Change the password on the server, and in the file only after the logger `reporter` has noticed."""

        def is_reported() -> bool:
            records = [record for record in caplog.records if record.name.startswith(reporter)]
            return any("authentication failed" in record.getMessage() for record in records)

        async with self.under_load():
            await anyio.to_thread.run_sync(account.set_password, NEW_PASSWORD)
            await anyio.to_thread.run_sync(account.disconnect)
            first = next(self._numbers)  # an attempt that loses its connection in the middle may count

            await eventually(is_reported)
            replace_file(file, NEW_PASSWORD)
            await self.progress()

        assert {failures for number, failures in self.failures.items() if number > first} == {0}
        assert "s3cret" not in caplog.text

    async def _send_until(self, stop: anyio.Event, send: Callable[[Order], Awaitable[object]]) -> None:
        while not stop.is_set():
            number = next(self._numbers)
            with suppress(*OUTAGES):
                await send(Order(number=number, account=f"account {number % ACCOUNTS}"))
                self.sent.add(number)
            await anyio.sleep(0.03)

    async def _add_to_outbox(self, order: Order) -> None:
        async with self.app.transaction() as session:
            outbox.add(session, self.orders, order)
