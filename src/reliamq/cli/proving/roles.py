"""The roles of a run's processes: placing orders, relaying messages and applying effects. Any may be killed."""

from __future__ import annotations

import gc
import logging
import os
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, nullcontext
from functools import cache, partial
from pathlib import Path
from typing import Any

import anyio
from sqlalchemy import Engine, func, select
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, configure_mappers

from reliamq import outbox
from reliamq.app import Reliamq
from reliamq.backends import open_backend
from reliamq.cli.processes.watchdog import ParentWatchdog
from reliamq.cli.proving.ledger import Ledger
from reliamq.cli.proving.native import native_handler, place_natively
from reliamq.cli.proving.plan import ConnectionClass, Plan, Release, Rule
from reliamq.cli.proving.scenario import (
    GROUP,
    RETRY,
    Order,
    PlannedOrder,
    accounts,
    make_app,
    orders,
    orders_of,
    place,
    record_effect,
)
from reliamq.cli.proving.wrappers import EarlyDeleteOutbox, RecordingBackend
from reliamq.database import READING, open_engine, open_sync_engine
from reliamq.database.native import NativePool
from reliamq.spi import Delivery, Unconfirmed
from reliamq.topics import Topic, new_message_id

__all__ = ["preload", "run_role"]

MAX_UNSENT = 10
"""With `commit-then-send`, the number of committed orders that an application collects before it publishes them."""


@cache
def preload(broker: str, database: str, connection: ConnectionClass | None = None) -> None:
    """Preload the backend, the database drivers and the event loop's modules, so that forked children start quickly."""

    async def open_and_close() -> None:
        async with open_engine(database):
            open_backend(broker)
            configure_mappers()

        if connection is not None:
            async with NativePool.open(database, connection.value, 1):
                pass

    # This opens no connection and leaves no event loop, so it is safe to fork afterwards
    with open_sync_engine(database):
        anyio.run(open_and_close)
    gc.freeze()  # otherwise the first garbage collection in each child would copy all of this memory


def run_role(role: str, index: int, plan: Plan, release: Release, ledger: Ledger, log: Path, parent: int) -> None:
    """Run a child process until it is stopped or killed. An application also exits when it has placed its orders.

    Args:
        role: `application`, `relay` or `worker`.
        index: The index of this process among the processes of its role.
        plan: The options of the run.
        release: Selects the process's broker settings.
        ledger: The process's ledger file.
        log: The file to which standard output and standard error are redirected.
        parent: The id of the fork server, with which the process dies.
    """
    ParentWatchdog(parent, kill_after=0).start()

    with log.open("a") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(message)s")

    anyio.run(_main, role, index, plan, release, ledger)


async def _main(role: str, index: int, plan: Plan, release: Release, ledger: Ledger) -> None:
    def open_recording(url: str) -> RecordingBackend:
        is_migrating = plan.migrate_to is not None
        return RecordingBackend(
            open_backend(url), ledger, plan.broken, is_migrating=is_migrating, is_new=url == plan.migrate_to
        )

    app, topic = make_app(plan, open_recording, release)
    stop = anyio.Event()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(_stop_on_signal, stop)
        if role == "application":
            await _run_application(app, topic, index, plan, ledger)
        elif role == "relay":
            await _run_relay(app, plan, ledger, stop)
        else:
            await _run_worker(app, topic, index, plan, stop)
        tasks.cancel_scope.cancel()


async def _stop_on_signal(stop: anyio.Event) -> None:
    with anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async for _ in signals:
            stop.set()


async def _run_application(app: Reliamq, topic: Topic[Order], index: int, plan: Plan, ledger: Ledger) -> None:
    """Place the remaining orders of the application process with this index."""
    ledger.begin()
    bypasses_outbox = plan.broken is Rule.COMMIT_THEN_SEND
    unsent: list[tuple[str, Order]] = []

    async with app if bypasses_outbox else nullcontext():  # the outbox needs no broker
        with open_sync_engine(plan.database) as engine:  # this blocks the event loop, on which nothing else runs
            async with _placing(engine, topic, plan) as place_order:
                for planned in _remaining_orders(engine, index, plan):
                    placed = await place_order(planned)
                    if placed is None:
                        ledger.write("rolled_back", [str(planned.order)])
                        continue

                    ledger.write("committed", [placed[0]])
                    if bypasses_outbox:
                        unsent.append(placed)
                    if len(unsent) >= MAX_UNSENT:
                        await _publish_directly(topic, unsent)

        await _publish_directly(topic, unsent)


@asynccontextmanager
async def _placing(
    engine: Engine, topic: Topic[Order], plan: Plan
) -> AsyncIterator[Callable[[PlannedOrder], Awaitable[tuple[str, Order] | None]]]:
    """Yield a function that places an order like `_place`, with a session or on the run's native connection."""

    async def place_with_session(planned: PlannedOrder) -> tuple[str, Order] | None:
        with Session(engine) as session:
            return _place(session, topic, plan, planned)

    if plan.connection is None:
        yield place_with_session
    else:
        async with NativePool.open(plan.database, plan.connection.value, 1) as pool:
            yield partial(place_natively, pool, topic, plan)


def _remaining_orders(engine: Engine, index: int, plan: Plan) -> Iterator[PlannedOrder]:
    """Yield the orders that the application process `index` must still place."""
    applications = plan.processes["application"]
    is_own = orders.c.order % applications == index
    if engine.dialect.name != "sqlite":
        with engine.connect() as connection:
            # The server may still be committing the last order of a killed process, which has locked an account
            connection.execute(select(accounts.c.name).order_by(accounts.c.name).with_for_update())

    with engine.connect() as connection:
        # A killed predecessor with the same index may have placed some already
        last = connection.execution_options(**{READING: True}).scalar(select(func.max(orders.c.order)).where(is_own))

    for planned in orders_of(plan):
        if planned.order % applications != index or (last is not None and planned.order <= last):
            continue

        while plan.throttle_file.exists() and not plan.stop_file.exists():
            time.sleep(0.02)
        if plan.stop_file.exists():
            return
        yield planned


def _place(session: Session, topic: Topic[Order], plan: Plan, planned: PlannedOrder) -> tuple[str, Order] | None:
    """Place an order in one transaction. Return its message id and message, or None if it was rolled back."""
    message_id = new_message_id()
    order = place(session, message_id, planned)
    if plan.broken is not Rule.COMMIT_THEN_SEND:
        outbox.add(session, topic, order, id=message_id)
        session.flush()

    if planned.is_rolled_back:
        session.rollback()
        return None

    session.commit()
    return message_id, order


async def _publish_directly(topic: Topic[Order], unsent: list[tuple[str, Order]]) -> None:
    """Implement `commit-then-send`: publish orders after their commit, without the outbox."""
    while unsent:
        message_id, order = unsent[0]
        try:
            await topic.publish(order, id=message_id)
        except Unconfirmed:
            continue
        unsent.pop(0)


async def _run_relay(app: Reliamq, plan: Plan, ledger: Ledger, stop: anyio.Event) -> None:
    async with app.outbox_store() as store:
        await app.run_relay(
            stop, store=EarlyDeleteOutbox(store, ledger) if plan.broken is Rule.FORGET_CONFIRM else store
        )


async def _run_worker(app: Reliamq, topic: Topic[Order], index: int, plan: Plan, stop: anyio.Event) -> None:
    """Handle orders until `stop` is set."""
    async with open_engine(plan.database) as engine:

        async def apply_without_inbox(order: Order, delivery: Delivery) -> None:
            """Implement `no-idempotency`: apply an order without recording its message in the inbox."""
            async with AsyncSession(engine) as session, session.begin():
                await session.run_sync(record_effect, order, delivery)

        if plan.broken is Rule.NO_IDEMPOTENCY:
            app.handler(topic, group=GROUP, effects="repeatable", concurrency=8, retry=RETRY)(apply_without_inbox)
        else:
            handler = app.handler(topic, group=GROUP, effects="transaction", concurrency=8, retry=RETRY)
            handler(_transactional_handler(index, plan))
        await app.run_worker(stop)


def _transactional_handler(index: int, plan: Plan) -> Callable[..., Any]:
    if plan.connection is not None:
        return native_handler(plan.connection)
    # Odd workers use an async handler and even workers a threaded one, so that a run covers both
    return _apply_async if index % 2 else record_effect


async def _apply_async(order: Order, session: AsyncSession, delivery: Delivery) -> None:
    await session.run_sync(record_effect, order, delivery)
