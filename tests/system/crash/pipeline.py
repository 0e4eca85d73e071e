"""One order through the whole pipeline, in processes that kill themselves at a named step.

Wrappers around the real components define the steps. The processes are forked by `tests.support.forked`.
"""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
from pydantic import BaseModel
from sqlalchemy import event, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import DeadLetter, Reliamq, outbox
from reliamq.backends import open_backend
from reliamq.database import open_engine, open_sync_engine
from reliamq.settings import RelaySettings, Settings, WorkerSettings
from reliamq.spi import (
    CLAIM_BYTES,
    Backend,
    DeadLetterRecord,
    DeadLetters,
    Delivery,
    Message,
    OutboxRow,
    OutboxStore,
    Outcome,
    Publisher,
    Rejection,
    Settlement,
    Subscription,
)
from reliamq.testing.faults import PassingDeadLetters, PassingPublisher, PassingSubscription
from tests.support.outbox import insert_now
from tests.support.waiting import eventually

LEASE = timedelta(seconds=0.5)


@dataclass(frozen=True, slots=True)
class Environment:
    """The shared resources. After its work, a worker watches for a redelivery for `watch_seconds`."""

    folder: Path
    broker: str
    topic: str = "orders"
    watch_seconds: float = 0.75


class Order(BaseModel):
    number: int
    account: str


class CrashPoint:
    """Kills its process at one step."""

    def __init__(self, step: str) -> None:
        self._step = step

    def at(self, step: str) -> None:
        if step == self._step:
            os.kill(os.getpid(), signal.SIGKILL)


class CrashingPublisher(PassingPublisher):
    def __init__(self, publisher: Publisher, crash: CrashPoint) -> None:
        super().__init__(publisher)
        self._crash = crash

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        self._crash.at("before send")
        outcomes = await super().send(batch, deadline=deadline, chained=chained)
        self._crash.at("after confirm")
        return outcomes


class CrashingSubscription(PassingSubscription):
    def __init__(self, subscription: Subscription, crash: CrashPoint) -> None:
        super().__init__(subscription)
        self._crash = crash

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        deliveries = await super().receive(limit, max_bytes=max_bytes, wait=wait)
        if deliveries:
            self._crash.at("after receive")
        return deliveries

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        self._crash.at("before ack")
        late = await super().settle(settlements)
        if settlements:
            self._crash.at("after ack")
        return late


class CrashingDeadLetters(PassingDeadLetters):
    def __init__(self, dead_letters: DeadLetters, crash: CrashPoint) -> None:
        super().__init__(dead_letters)
        self._crash = crash

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        self._crash.at("before dead letter")
        outcomes = await super().add(records, deadline=deadline)
        self._crash.at("after dead letter")
        return outcomes


class CrashingBackend:
    def __init__(self, backend: Backend, crash: CrashPoint) -> None:
        self._inner = backend
        self._crash = crash
        self.name = backend.name
        self.url = backend.url
        self.capabilities = backend.capabilities
        self.storage = backend.storage

    @asynccontextmanager
    async def dead_letters(self) -> AsyncIterator[DeadLetters]:
        async with self._inner.dead_letters() as dead_letters:
            yield CrashingDeadLetters(dead_letters, self._crash)

    @asynccontextmanager
    async def publisher(self) -> AsyncIterator[Publisher]:
        async with self._inner.publisher() as publisher:
            yield CrashingPublisher(publisher, self._crash)

    @asynccontextmanager
    async def subscription(self, topic: str, group: str, *, lease: timedelta) -> AsyncIterator[Subscription]:
        async with self._inner.subscription(topic, group, lease=lease) as subscription:
            yield CrashingSubscription(subscription, self._crash)


class CrashingOutbox:
    def __init__(self, store: OutboxStore, crash: CrashPoint) -> None:
        self._store = store
        self._crash = crash

    async def claim(
        self, relay: str, *, limit: int, lease: timedelta, max_bytes: int = CLAIM_BYTES, resting: Sequence[str] = ()
    ) -> Sequence[OutboxRow]:
        self._crash.at("before claim")
        rows = await self._store.claim(relay, limit=limit, lease=lease, max_bytes=max_bytes, resting=resting)
        if rows:
            self._crash.at("after claim")
        return rows

    async def settle(
        self, relay: str, *, confirmed: Sequence[OutboxRow], rejected: Sequence[tuple[OutboxRow, Rejection]]
    ) -> None:
        self._crash.at("before delete")
        await self._store.settle(relay, confirmed=confirmed, rejected=rejected)
        self._crash.at("after delete")

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)


def make(environment: Environment, crash: CrashPoint) -> tuple[Reliamq, Any]:
    settings = Settings(
        broker=environment.broker,
        database=f"sqlite:///{environment.folder}/database.db",
        worker=WorkerSettings(lease=LEASE),
        relay=RelaySettings(lease=LEASE, poll=timedelta(milliseconds=10)),
    )
    app = Reliamq(settings, backend=CrashingBackend(open_backend(environment.broker), crash))
    return app, app.topic(environment.topic, Order, key=lambda order: order.account, groups=["g"])


def place(environment: Environment, step: str) -> None:
    """Write the order and its message in one transaction, unless it is there."""
    crash = CrashPoint(step)
    app, orders = make(environment, crash)

    async def prepare() -> None:
        async with app, open_engine(app.settings.database or "") as engine, engine.begin() as connection:
            await connection.execute(text("CREATE TABLE IF NOT EXISTS orders (number INTEGER PRIMARY KEY)"))
            await connection.execute(text("CREATE TABLE IF NOT EXISTS effects (number INTEGER)"))

    anyio.run(prepare)
    with open_sync_engine(app.settings.database or "") as engine, Session(engine) as session:
        if session.execute(text("SELECT 1 FROM orders")).first():
            return
        crash.at("before insert")
        session.execute(text("INSERT INTO orders VALUES (1)"))
        outbox.add(session, orders, Order(number=1, account="ada"))
        insert_now(session)
        crash.at("after insert")
        session.commit()
        crash.at("after commit")


def relay(environment: Environment, step: str) -> None:
    """Relay until the outbox is empty."""
    app, _ = make(environment, CrashPoint(step))

    async def is_empty(store: OutboxStore) -> bool:
        return (await store.status()).waiting == 0

    async def run() -> None:
        stop = anyio.Event()
        async with app.outbox_store() as store, anyio.create_task_group() as tasks:
            tasks.start_soon(lambda: app.run_relay(stop, store=CrashingOutbox(store, CrashPoint(step))))
            await eventually(lambda: is_empty(store))
            stop.set()

    anyio.run(run)


def work(environment: Environment, step: str) -> None:
    """Consume until the effect is there, and then watch whether anything comes again."""
    crash = CrashPoint(step)
    app, orders = make(environment, crash)

    @app.handler(orders, group="g", effects="transaction")
    async def apply(order: Order, session: AsyncSession) -> None:
        crash.at("before start")
        event.listen(session.sync_session, "after_commit", lambda _: crash.at("after effect commit"))
        await session.execute(text("INSERT INTO effects VALUES (:number)"), {"number": order.number})
        crash.at("before effect commit")

    async def is_done() -> bool:
        async with open_engine(app.settings.database or "") as engine, engine.connect() as connection:
            return (await connection.execute(text("SELECT 1 FROM effects"))).first() is not None

    anyio.run(consume, app, is_done, environment.watch_seconds)


def reject(environment: Environment, step: str) -> None:
    """Consume with a handler that rejects the order, until the dead letter is there, and then watch."""
    app, orders = make(environment, CrashPoint(step))

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order) -> None:
        raise DeadLetter("invalid order")

    async def is_done() -> bool:
        async with app.dead_letters() as queue:
            return bool(await queue.list(topic=environment.topic))

    anyio.run(consume, app, is_done, environment.watch_seconds)


async def consume(app: Reliamq, is_done: Callable[[], Awaitable[bool]], watch_seconds: float) -> None:
    stop = anyio.Event()
    async with app, anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_worker, stop)
        await eventually(is_done)
        await anyio.sleep(watch_seconds)
        stop.set()


ROLES = {"place": place, "relay": relay, "work": work, "reject": reject}


def run_role(role: str, environment: Environment, step: str, log: Path) -> None:
    """Run a role in this process, with its output in `log`."""
    with log.open("w") as stream:
        os.dup2(stream.fileno(), 1)
        os.dup2(stream.fileno(), 2)
    ROLES[role](environment, step)
