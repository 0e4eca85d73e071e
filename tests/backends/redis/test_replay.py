"""A failover can lose confirmed messages if writes do not wait for every replica (O7, P1, I2).

The audit warns of this, the worker reports the loss, and an outbox replay applies each effect exactly once.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

import anyio
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import Durability, Reliamq, outbox
from reliamq.database import open_engine
from reliamq.settings import OutboxSettings, RelaySettings, Settings, WorkerSettings
from reliamq.spi import Severity
from tests.backends.redis.topology import is_primary, monitored_pair
from tests.support.broker_app import Order
from tests.support.servers.process import ServerProcess
from tests.support.servers.redis import PASSWORD, RedisServers
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.soak]
ORDERS = 30
ACCOUNTS = 5


class Shop:
    """An application whose effects are rows. Orders with a number of `limit` or more wait in their handler."""

    def __init__(self, servers: RedisServers, database: str) -> None:
        self.limit = ORDERS
        self.app = Reliamq(
            Settings(
                broker=servers.sentinel_url,
                database=database,
                outbox=OutboxSettings(keep=timedelta(days=1)),
                worker=WorkerSettings(lease=timedelta(seconds=5)),
                relay=RelaySettings(poll=timedelta(milliseconds=20)),
                backends={"redis": {"partitions": 2, "replicas": 0}},
            )
        )
        self.orders = self.app.topic(
            f"test-{uuid.uuid4()}", Order, key=lambda order: order.account, durability=Durability.FSYNCED
        )
        self.app.handler(self.orders, group="g", effects="transaction", concurrency=20)(self._apply)

    async def _apply(self, order: Order, session: AsyncSession) -> None:
        await eventually(lambda: order.number < self.limit)
        await session.execute(text("INSERT INTO effects (number) VALUES (:number)"), {"number": order.number})

    async def place(self, engine: AsyncEngine, numbers: range) -> None:
        """Place each order in a transaction of its own, and wait until the broker has confirmed all."""
        for number in numbers:
            async with AsyncSession(engine) as session, session.begin():
                outbox.add(session, self.orders, Order(number=number, account=f"account {number % ACCOUNTS}"))
        await self.wait_until_relayed()

    async def wait_until_relayed(self) -> None:
        async def is_empty() -> bool:
            return not (await store.status()).waiting

        async with self.app.outbox_store() as store:
            await eventually(is_empty)


async def effects(engine: AsyncEngine) -> list[int]:
    async with engine.connect() as connection:
        return sorted(await connection.scalars(text("SELECT number FROM effects")))


async def wait_for_effects(engine: AsyncEngine, count: int) -> None:
    async def has_enough() -> bool:
        return len(await effects(engine)) >= count

    await eventually(has_enough)


@contextmanager
def replication_interrupted(servers: RedisServers, primary: ServerProcess, replica: ServerProcess) -> Iterator[None]:
    """Interrupt replication for the duration of the block."""
    with servers.client(replica) as client:
        client.config_set("masterauth", "wrong")
    with servers.client(primary) as client:
        client.execute_command("CLIENT", "KILL", "TYPE", "REPLICA")
    try:
        yield
    finally:
        with servers.client(replica) as client:
            client.config_set("masterauth", PASSWORD)
            client.config_rewrite()  # the Sentinels made it save the wrong password


async def test_a_loss_in_a_failover_is_reported_and_a_replay_applies_each_effect_once(
    breakable: RedisServers, postgresql_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Of the orders, a third is applied and replicated, a third is only applied, and a third is neither."""
    shop = Shop(breakable, postgresql_url)
    stop = anyio.Event()
    async with shop.app, open_engine(postgresql_url) as engine, anyio.create_task_group() as tasks:
        async with engine.begin() as connection:
            await connection.execute(text("CREATE TABLE effects (number INTEGER)"))
        findings = await shop.app.audit()
        assert any(finding.setting == "failover" and finding.severity is Severity.RISKS for finding in findings), (
            findings
        )

        tasks.start_soon(shop.app.run_worker, stop)
        tasks.start_soon(shop.app.run_relay, stop)
        await shop.place(engine, range(ORDERS // 3))
        await wait_for_effects(engine, ORDERS // 3)
        shop.limit = 2 * ORDERS // 3
        old, new = monitored_pair(breakable)
        with replication_interrupted(breakable, old, new):
            await shop.place(engine, range(ORDERS // 3, ORDERS))
            await wait_for_effects(engine, 2 * ORDERS // 3)
            await anyio.sleep(0.5)
            await anyio.to_thread.run_sync(old.kill)
            await eventually(lambda: is_primary(breakable, new))
        await anyio.to_thread.run_sync(breakable.start)
        shop.limit = ORDERS
        await eventually(lambda: any(is_loss_report(record) for record in caplog.records))

        await anyio.sleep(1)
        assert len(await effects(engine)) < ORDERS, "something was lost"
        async with shop.app.outbox_store() as store:
            assert await store.replay(since=timedelta(hours=1)) == ORDERS
        await shop.wait_until_relayed()
        await wait_for_effects(engine, ORDERS)
        await anyio.sleep(1)  # long enough for duplicates to arrive
        assert await effects(engine) == list(range(ORDERS))
        stop.set()


def is_loss_report(record: logging.LogRecord) -> bool:
    message = record.getMessage()
    return (
        record.levelno == logging.ERROR
        and "broker has lost data" in message
        and "reliamq reconcile --repair" in message
    )
