"""Applications on an embedded broker whose messages a test can send, handle and lose step by step."""

from __future__ import annotations

import sqlite3
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager, closing, nullcontext
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import anyio
import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession
from typer.testing import CliRunner, Result

from reliamq import DeadLetter, Delivery, GroupSpec, Reliamq, RetryAfter, Settings, outbox
from reliamq.cli.commands import command
from reliamq.history.results import GroupTotals, Reconciliation, ReconciliationStatus
from tests.support.tenants import sql
from tests.support.waiting import eventually, wait_while_progressing

STATES = ("handled", "skipped", "dead", "dropped", "pending", "missing", "unknown")


class Order(BaseModel):
    account: str = "ada"


class Refund(BaseModel):
    account: str = "ada"


class Service:
    """An application with the topic `orders`. Its handlers fail for the ids in `rejected` and `postponed`.

    Attributes:
        effects: The group and the message id of each handler call that has succeeded.
    """

    def __init__(
        self,
        folder: Path,
        name: str = "shop",
        *,
        groups: Sequence[str | GroupSpec] = (),
        tenants: Any = None,
        topic: dict[str, Any] | None = None,
        **settings: Any,
    ) -> None:
        self.broker_file = folder / "broker.db"
        defaults = {
            "broker": f"embedded:///{self.broker_file}",
            "database": f"sqlite:///{folder}/{name}.db",
            "outbox": {"keep": "1d"},
        }
        self.app = Reliamq(Settings(**{**defaults, **settings}), tenants=tenants)
        self.database = str(self.app.settings.database)
        self.orders = self.app.topic(
            "orders", Order, Refund, key=lambda order: order.account, groups=groups, **(topic or {})
        )
        self.effects: list[tuple[str, str]] = []
        self.rejected: set[str] = set()
        self.postponed: set[str] = set()

    def handle(
        self, group: str, model: type[BaseModel] = Order, effects: Any = "transaction", **options: Any
    ) -> Service:
        async def handler(order: Any, delivery: Delivery) -> None:
            if delivery.message.id in self.rejected:
                raise DeadLetter("declined")
            if delivery.message.id in self.postponed:
                raise RetryAfter(timedelta(hours=1))
            self.effects.append((group, delivery.message.id))

        async def in_transaction(order: Any, delivery: Delivery, session: AsyncSession) -> None:
            await handler(order, delivery)

        function: Any = in_transaction if effects == "transaction" else handler
        function.__annotations__["order"] = model
        self.app.handler(self.orders, group=group, effects=effects, **options)(function)
        return self

    @asynccontextmanager
    async def running(self, run: Callable[[anyio.Event], Coroutine[Any, Any, None]]) -> AsyncIterator[None]:
        stop = anyio.Event()
        async with nullcontext() if self.app.is_open else self.app, anyio.create_task_group() as tasks:
            tasks.start_soon(run, stop)
            yield
            stop.set()

    async def start(self) -> None:
        """Open and close the application, which declares and records its groups."""
        async with self.app:
            pass

    async def send(self, ids: Iterable[str], model: Any = None, *, tenant: str | None = None) -> None:
        """Add messages to the outbox, and relay them. It times out only if the relay stops making progress."""

        async def has_progressed() -> bool:
            return (await store.status()).waiting < waiting

        async with nullcontext() if self.app.is_open else self.app:
            async with self.app.transaction(tenant=tenant) as session:
                for message_id in ids:
                    outbox.add(session, self.orders, model or Order(), id=message_id)
            async with self.app.outbox_store(tenant=tenant) as store, self.running(self.app.run_relay):
                while waiting := (await store.status()).waiting:
                    await eventually(has_progressed)

    async def work(self, *, retrying: int = 0) -> None:
        """Run a worker until its groups have nothing left but this many retries."""
        own = {(handler.topic.name, handler.group) for handler in self.app.handlers}

        async def is_done() -> bool:
            groups = [group for group in (await self.app.status()).groups or () if (group.topic, group.group) in own]
            return all(group.unfinished == group.retrying == retrying for group in groups)

        async with self.running(self.app.run_worker):
            await self.wait_while_handling(is_done)

    async def wait_while_handling(self, condition: Callable[[], Awaitable[bool]]) -> None:
        """Wait for a condition. It times out only if the handlers stop making progress."""
        await wait_while_progressing(condition, lambda: len(self.effects))

    def lose(self, *ids: str) -> None:
        """Delete messages from the broker."""
        with closing(sqlite3.connect(self.broker_file)) as connection, connection:
            connection.executemany("DELETE FROM message WHERE id = ?", [(message_id,) for message_id in ids])

    def wipe(self) -> None:
        for path in self.broker_file.parent.glob(f"{self.broker_file.name}*"):
            path.unlink()

    async def age(self, seconds: float) -> None:
        """Make everything in the database older."""
        shifted = {
            "outbox_sent": ("sent_at",),
            "processed": ("expires_at",),
            "history_group": ("first_seen_at", "last_seen_at", "changed_at"),
        }
        updates = [
            f"UPDATE reliamq_{table} SET {column} = {column} - {seconds}"
            for table, columns in shifted.items()
            for column in columns
        ]
        await sql(self.database, *updates)

    async def counts(self, group: str = "billing") -> dict[str, int]:
        """Reconcile, and return a group's counts that are not zero."""
        return counts_of(await self.app.reconcile(), group)


def shop_in(folder: Path, *services: str, **options: Any) -> Service:
    """Return a publisher that reconciles continuously, and can read the databases of these services."""
    databases = {name: {"database": f"sqlite:///{folder}/{name}.db"} for name in services}
    return Service(folder, services=databases, reconcile={"every": timedelta(milliseconds=100)}, **options)


async def next_status(shop: Service) -> ReconciliationStatus:
    """Run a relay until it has finished a round."""
    started = datetime.now(UTC)

    async def new_status() -> ReconciliationStatus | None:
        status = await shop.app.reconciliation_status()
        return status if status is not None and status.checked_at > started else None

    async with shop.running(shop.app.run_relay):
        return await eventually(new_status)


async def run_reconcile(app: Reliamq, *arguments: str) -> Result:
    """Run `reliamq reconcile checked:app` for a closed application."""
    return await run_command(app, "reconcile", "checked:app", *arguments)


async def run_command(app: Reliamq, name: str, *arguments: str) -> Result:
    """Run a command, in whose arguments `checked:app` names this closed application."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "checked", SimpleNamespace(app=app))
        patch.setattr(sys, "path", list(sys.path))
        invoke = partial(CliRunner().invoke, command(name), list(arguments), catch_exceptions=False)
        return await anyio.to_thread.run_sync(invoke)


def totals_of(result: Reconciliation, group: str = "billing", tenant: str | None = None) -> GroupTotals:
    (totals,) = [totals for totals in result.groups if (totals.group, totals.tenant) == (group, tenant)]
    assert totals.sent == sum(getattr(totals, state) for state in STATES)
    return totals


def counts_of(result: Reconciliation, group: str = "billing", tenant: str | None = None) -> dict[str, int]:
    totals = totals_of(result, group, tenant)
    return {state: count for state in STATES if (count := getattr(totals, state))}


def reasons_of(result: Reconciliation, group: str = "billing") -> str:
    return "\n".join(totals_of(result, group).unknown_reasons)
