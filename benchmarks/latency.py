"""From the commit of an order to the commit of its effect, on each broker: ``python -m benchmarks.latency [BROKER…]``.

One process with default settings places orders through the outbox, relays them, and handles them with
``effects="transaction"``. The database is SQLite with the embedded broker and PostgreSQL otherwise, and every commit
waits for the disk. For the idle latency, orders are at least a tenth of a second apart. It is measured from the return
of the order's commit until the handler starts, and until the commit of its effect returns. For the latency under load,
orders are due on a fixed schedule, at half of the same pipeline's maximum rate. It is measured from the time an order
was due until its effect is committed, so that no stall is hidden.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import random
import statistics
import sys
import tempfile
import time
import uuid
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from datetime import timedelta

import anyio
from pydantic import BaseModel
from sqlalchemy import event, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from tests.support.servers.cluster import Cluster
from tests.support.servers.kafka import KafkaCluster
from tests.support.servers.nats import NatsCluster
from tests.support.servers.postgresql import PostgresqlServer, run_postgresql
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.servers.redis import RedisServers

from reliamq import Reliamq, outbox
from reliamq.settings import Settings

__all__ = ["measure"]

CLUSTERS: dict[str, type[Cluster]] = {
    "Redis": RedisServers,
    "Kafka": KafkaCluster,
    "RabbitMQ": RabbitmqCluster,
    "NATS": NatsCluster,
}
BROKERS = ("embedded", *CLUSTERS, "PostgreSQL")
TOPIC = "bench-latency"  # always the same, so that runs do not fill the brokers with topics
ROUNDS, IDLE_ORDERS, FULL_SECONDS, HALF_SECONDS = 3, 9, 1.0, 2.0
APART_SECONDS = (0.1, 0.15)  # drawn by lot, so that orders do not fall in step with a poll
UNDER_WAY = 64
"""So many orders are between their start and their effect while the highest rate is measured."""
WARMING, PATIENCE_SECONDS = 40, 90.0
TABLES = [f"CREATE TABLE {name} (id text PRIMARY KEY, amount integer)" for name in ("orders", "effects")]
ORDER, EFFECT = (text(f"INSERT INTO {name} VALUES (:id, :amount)") for name in ("orders", "effects"))
TRIPS = "trips"  # a key in ``Session.info``


class Order(BaseModel):
    id: str
    account: str
    amount: int
    text: str = "x" * 150


@dataclass(slots=True)
class Trip:
    """The moments of one order, by ``time.perf_counter``: its commit, its handler's start, and its effect's commit."""

    committed: float = math.nan
    started: float = math.nan
    applied: float = math.nan
    is_over: asyncio.Event = field(default_factory=asyncio.Event)


class Shop:
    """An application that places orders and handles them."""

    def __init__(self, broker: str, database: str) -> None:
        self.app = Reliamq(Settings(broker=broker, database=database))
        self._orders = self.app.topic(TOPIC, Order, key=lambda order: order.account, retention=timedelta(0))
        self._trips: dict[str, Trip] = {}
        self._numbers = itertools.count()

        @self.app.handler(self._orders, group="bench", effects="transaction")
        async def apply(order: Order, session: AsyncSession) -> None:
            if (trip := self._trips.get(order.id)) is not None:  # else an interrupted run has left it
                trip.started = time.perf_counter()
                session.info.setdefault(TRIPS, []).append(trip)
                await session.execute(EFFECT, {"id": order.id, "amount": order.amount})

    async def order(self) -> Trip:
        """Place an order, and wait until its effect is committed."""
        number = next(self._numbers)
        order = Order(id=uuid.uuid4().hex, account=f"account-{number % 1000}", amount=number % 97)
        trip = self._trips[order.id] = Trip()
        async with self.app.transaction() as session:
            await session.execute(ORDER, {"id": order.id, "amount": order.amount})
            outbox.add(session, self._orders, order)
            await session.commit()
            trip.committed = time.perf_counter()
        await trip.is_over.wait()
        return self._trips.pop(order.id)


def note_effects(session: Session) -> None:
    """Note the moment in the trips whose effects a session has just committed."""
    if not session.in_nested_transaction():
        for trip in session.info.pop(TRIPS, ()):
            trip.applied = time.perf_counter()
            trip.is_over.set()


@asynccontextmanager
async def open_shop(broker: str, database: str) -> AsyncIterator[Shop]:
    """Run a shop with its relay and its worker, which have their connections and have handled some orders."""
    shop, stop = Shop(broker, database), anyio.Event()
    event.listen(Session, "after_commit", note_effects)
    try:
        async with shop.app, anyio.create_task_group() as tasks:
            async with shop.app.transaction() as session:
                for table in TABLES:
                    await session.execute(text(table))
            tasks.start_soon(shop.app.run_relay, stop)
            tasks.start_soon(shop.app.run_worker, stop)
            await asyncio.gather(*[shop.order() for _ in range(WARMING)])
            yield shop
            stop.set()
    finally:
        event.remove(Session, "after_commit", note_effects)


async def idle(shop: Shop, orders: int = IDLE_ORDERS) -> tuple[float, float]:
    """Return the median milliseconds from the commit of a lone order to its handler's start, and to its effect."""
    trips = []
    for _ in range(orders):
        await asyncio.sleep(random.uniform(*APART_SECONDS))  # noqa: S311  # no secret
        trips.append(await shop.order())
    to_start = statistics.median(one.started - one.committed for one in trips)
    return 1000 * to_start, 1000 * statistics.median(one.applied - one.committed for one in trips)


async def highest_rate(shop: Shop) -> float:
    """Return how many orders a second take effect if a new one is placed for each that has."""
    began, applied = time.perf_counter(), 0

    async def keep_ordering() -> None:
        nonlocal applied
        while time.perf_counter() < began + FULL_SECONDS:
            await shop.order()
            applied += 1

    await asyncio.gather(*[keep_ordering() for _ in range(UNDER_WAY)])
    return applied / (time.perf_counter() - began)


async def on_schedule(shop: Shop, rate: float) -> float:
    """Place ``rate`` orders a second, and return the milliseconds after which 99 % have taken effect."""
    began, orders = time.perf_counter(), []
    for number in range(math.ceil(rate * HALF_SECONDS)):
        await asyncio.sleep(began + number / rate - time.perf_counter())
        orders.append(asyncio.ensure_future(shop.order()))
    delays = sorted(trip.applied - (began + number / rate) for number, trip in enumerate(await asyncio.gather(*orders)))
    return 1000 * delays[math.ceil(0.99 * len(delays)) - 1]


async def run_rounds(broker: str, database: str, rounds: int) -> dict[str, list[float]]:
    """Return the values of each round on one broker, by what they say."""
    values = defaultdict(list)
    async with asyncio.timeout(PATIENCE_SECONDS), open_shop(broker, database) as shop:
        for _ in range(rounds):
            to_start, to_effect = await idle(shop)
            rate = await highest_rate(shop)
            values["idle, median from commit to the handler's start, ms"].append(to_start)
            values["idle, median from commit to the committed effect, ms"].append(to_effect)
            values["highest rate, orders a second"].append(rate)
            values["at half of that rate, 99th percentile to the committed effect, ms"].append(
                await on_schedule(shop, rate / 2)
            )
    return values


@contextmanager
def urls_of(broker: str, server: PostgresqlServer) -> Iterator[tuple[str, str]]:
    """Give the ``with`` block the URLs of a broker and of an empty database."""
    if broker == "embedded":
        with tempfile.TemporaryDirectory() as folder:
            yield f"embedded:///{folder}/broker.db", f"sqlite:///{folder}/shop.db"
        return
    with server.fresh_database() as database:
        yield CLUSTERS[broker].shared().url if broker in CLUSTERS else database, database


def measure(quick: bool = False, brokers: Sequence[str] = BROKERS) -> dict[str, list[float]]:
    """Return one value for each round, by a label with its unit.  quick: one round."""
    values = {}
    with run_postgresql(fsync="on") as server:
        for broker in brokers:
            with urls_of(broker, server) as urls:
                rounds = asyncio.run(run_rounds(*urls, 1 if quick else ROUNDS))
            values |= {f"{broker}: {label}": of_rounds for label, of_rounds in rounds.items()}
    return values


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    known = {one.lower(): one for one in BROKERS}
    if not known.keys() >= {one.lower() for one in sys.argv[1:]}:
        sys.exit(f"usage: python -m benchmarks.latency [{' | '.join(known)}]…")
    for label, values in measure(brokers=[known[one.lower()] for one in sys.argv[1:]] or BROKERS).items():
        print(f"{label:80} {statistics.median(values):8.1f}  ({min(values):.1f} to {max(values):.1f})")
