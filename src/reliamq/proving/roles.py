"""What the processes of a proof do: place orders, relay messages, apply effects.  Each may be killed at any moment."""

from __future__ import annotations

import gc
import logging
import multiprocessing
import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import nullcontext
from functools import cache
from pathlib import Path

import anyio
from sqlalchemy import Engine, func, select
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, configure_mappers

from reliamq import outbox
from reliamq.app import Reliamq
from reliamq.backends import open_backend
from reliamq.database import READING, open_engine, open_sync_engine
from reliamq.proving.breaks import ForgetfulOutbox, WatchedBackend
from reliamq.proving.ledger import Ledger
from reliamq.proving.plan import Plan, Rule
from reliamq.proving.scenario import GROUP, RETRY, Order, Planned, make_app, orders, orders_of, place, record_effect
from reliamq.spi import Delivery, Unconfirmed
from reliamq.topics import Topic, new_message_id

__all__ = ["import_all", "run_role"]

UNSENT_AT_MOST = 10


@cache
def import_all(broker: str, database: str) -> None:
    """Import what the processes need later for these URLs: the backend, the drivers, and the code of an event loop."""

    async def open_and_close() -> None:
        async with open_engine(database):
            open_backend(broker)
            configure_mappers()

    # This connects nothing and leaves no event loop, so a fork may follow
    with open_sync_engine(database):
        anyio.run(open_and_close)
    gc.freeze()  # else the first garbage collection in each fork would copy all of this memory


def run_role(role: str, index: int, plan: Plan, ledger: Ledger, log: Path) -> None:
    """Run one process of the proof until it is stopped or killed, or, as an application, has placed its orders.

    role: `application`, `relay` or `worker`.  index: the number of this process among those of its role.
    ledger: where the process notes what it does.  log: the file that receives everything that the process prints.
    """
    threading.Thread(target=_die_with_parent, name="watch of the parent", daemon=True).start()
    with log.open("a") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(message)s")
    anyio.run(_main, role, index, plan, ledger)


def _die_with_parent() -> None:
    if parent := multiprocessing.parent_process():
        parent.join()
    os.kill(os.getpid(), signal.SIGKILL)


async def _main(role: str, index: int, plan: Plan, ledger: Ledger) -> None:
    backend = WatchedBackend(open_backend(plan.broker), ledger, plan.broken)
    app, topic = make_app(plan, backend)
    stop = anyio.Event()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(_stop_on_signal, stop)
        if role == "application":
            await _apply(app, topic, index, plan, ledger)
        elif role == "relay":
            await _relay(app, plan, ledger, stop)
        else:
            await _work(app, topic, index, plan, stop)
        tasks.cancel_scope.cancel()


async def _stop_on_signal(stop: anyio.Event) -> None:
    with anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async for _ in signals:
            stop.set()


async def _apply(app: Reliamq, topic: Topic[Order], index: int, plan: Plan, ledger: Ledger) -> None:
    """Place the orders that this application process has not placed yet.  index: its number among the applications."""
    ledger.begin()
    sends = plan.broken is Rule.COMMIT_THEN_SEND
    unsent: list[tuple[str, Order]] = []
    async with app if sends else nullcontext():  # the outbox needs no broker
        with open_sync_engine(plan.database) as engine:  # this blocks the event loop, on which nothing else runs
            for planned in _not_placed(engine, index, plan):
                with Session(engine) as session:
                    placed = _place(session, topic, plan, planned)
                if placed is None:
                    ledger.write("rolled_back", [str(planned.order)])
                    continue
                ledger.write("committed", [placed[0]])
                if sends:
                    unsent.append(placed)
                    if len(unsent) >= UNSENT_AT_MOST:
                        await _send_late(topic, unsent)
        await _send_late(topic, unsent)


def _not_placed(engine: Engine, index: int, plan: Plan) -> Iterator[Planned]:
    """Yield the orders that the application process `index` must still place."""
    applications = plan.processes["application"]
    own = orders.c.order % applications == index
    with engine.connect() as connection:
        # A process with this index that was killed may have placed the first ones
        last = connection.execution_options(**{READING: True}).scalar(select(func.max(orders.c.order)).where(own))
    for planned in orders_of(plan):
        if planned.order % applications != index or (last is not None and planned.order <= last):
            continue
        while plan.crowded.exists() and not plan.closed.exists():
            time.sleep(0.02)
        if plan.closed.exists():
            return
        yield planned


def _place(session: Session, topic: Topic[Order], plan: Plan, planned: Planned) -> tuple[str, Order] | None:
    """Place an order in one transaction, and return it with its message id; None if it was rolled back on purpose."""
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


async def _send_late(topic: Topic[Order], unsent: list[tuple[str, Order]]) -> None:
    """Publish the `unsent` orders after their commit, which breaks a rule on purpose (*commit-then-send*)."""
    while unsent:
        message_id, order = unsent[0]
        try:
            await topic.publish(order, id=message_id)
        except Unconfirmed:
            continue
        unsent.pop(0)


async def _relay(app: Reliamq, plan: Plan, ledger: Ledger, stop: anyio.Event) -> None:
    async with app.outbox_store() as store:
        await app.run_relay(stop, store=ForgetfulOutbox(store, ledger) if plan.broken is Rule.FORGET_CONFIRM else store)


async def _work(app: Reliamq, topic: Topic[Order], index: int, plan: Plan, stop: anyio.Event) -> None:
    """Handle orders until `stop` is set.  index: the number of this process among the workers."""
    async with open_engine(plan.database) as engine:

        async def apply_again(order: Order, delivery: Delivery) -> None:
            """Break a rule on purpose (*no-idempotency*): apply an order without storing its message's processed id."""
            async with AsyncSession(engine) as session, session.begin():
                await session.run_sync(record_effect, order, delivery)

        if plan.broken is Rule.NO_IDEMPOTENCY:
            app.handler(topic, group=GROUP, effects="repeatable", concurrency=8, retry=RETRY)(apply_again)
        else:
            handler = app.handler(topic, group=GROUP, effects="transaction", concurrency=8, retry=RETRY)
            # Some processes handle orders on the event loop, the others in threads, so that a proof covers both
            handler(_apply_on_the_loop if index % 2 else record_effect)
        await app.run_worker(stop)


async def _apply_on_the_loop(order: Order, session: AsyncSession, delivery: Delivery) -> None:
    await session.run_sync(record_effect, order, delivery)
