"""Orders keep their effects, their order and their protection through a major upgrade of PostgreSQL."""

from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from functools import partial

import anyio
import pytest
from anyio.to_thread import run_sync
from sqlalchemy import make_url, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import ConfigurationError, Delivery, Reliamq, Settings, outbox
from reliamq.operations.environments.copies import reset_copy
from reliamq.operations.environments.marking import mark_servers
from reliamq.stores.lock_table.environment import address_of
from tests.support.docs import titled
from tests.support.jobs import run_job
from tests.support.outbox import Order, running
from tests.support.servers import postgresql_upgrades as upgrades
from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import PORTS, postgresql_17, run_postgresql
from tests.support.servers.proxy import Proxy
from tests.support.servers.restorable_redis import run_restorable_redis
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full("postgresql")]

ACCOUNTS = 5
OBSERVED_SECONDS = 25
"""Longer than a registration with the former server counts as live."""
SLOW_SECONDS = 2.0
"""With this delay in each direction, a process cannot read the id of its database in time."""
CREATE_DATABASE = ("CREATE ROLE shop LOGIN", "CREATE DATABASE shop OWNER shop")
CREATE_TABLES = (
    "CREATE TABLE orders (position serial PRIMARY KEY, number int)",
    "CREATE TABLE effects (position serial PRIMARY KEY, account text, number int, sequence bigint)",
)
SET_TO_HIGHEST = """
    SELECT format('SELECT setval(%L, coalesce(max(position), 1)) FROM %I', name, table_name)
    FROM information_schema.columns, pg_get_serial_sequence(format('%I.%I', table_schema, table_name), column_name) name
    WHERE table_schema = 'public' AND name IS NOT NULL
"""
OUT_OF_ORDER = """
    SELECT later.number FROM effects earlier JOIN effects later USING (account)
    WHERE earlier.position < later.position AND (earlier.number >= later.number OR earlier.sequence >= later.sequence)
"""


class MainJob:
    """Commits each order with a message, whose handler inserts one effect."""

    def __init__(self, broker, database):
        self.broker = broker
        self.database = database
        self.attempts = 0

    def create_app(self, environment="production", **overrides):
        settings = {"broker": self.broker, "database": self.database, **overrides}
        app = Reliamq(Settings(profile="production", durability="development", environment=environment, **settings))
        orders = app.topic("orders", Order, key=lambda order: order.account)

        @app.handler(orders, group="billing", effects="transaction")
        async def bill(order: Order, delivery: Delivery, session: AsyncSession) -> None:
            statement = text("INSERT INTO effects (account, number, sequence) VALUES (:account, :number, :sequence)")
            await session.execute(statement, {**order.model_dump(), "sequence": delivery.message.sequence})

        return app

    @asynccontextmanager
    async def instance(self, **overrides):
        app = self.create_app(**overrides)
        async with app, running(app.run_worker, app.run_relay):
            await eventually(lambda: app.health().ready)
            yield app

    async def place(self, app, count):
        for _ in range(count):
            self.attempts += 1
            order = Order(account=str(self.attempts % ACCOUNTS), number=self.attempts)
            async with app.transaction() as session:
                await session.execute(text("INSERT INTO orders (number) VALUES (:number)"), order.model_dump())
                outbox.add(session, app.topics["orders"], order)

    async def place_until(self, app, stop):
        while not stop.is_set():
            with suppress(DBAPIError, OSError, ConfigurationError):  # requests fail while the database is down
                await self.place(app, 1)
            await anyio.sleep(0.2)

    async def query(self, *statements):
        return await run_sync(upgrades.execute, self.database, *statements)

    async def wait_for_relay(self):
        await eventually(lambda: self.query("SELECT 1 WHERE NOT EXISTS (SELECT FROM reliamq_outbox)"))

    async def verify_effects(self):
        missing = "SELECT number FROM orders EXCEPT SELECT number FROM effects"
        await eventually(lambda: self.query(f"SELECT 1 WHERE NOT EXISTS ({missing})"))
        await self.wait_for_relay()

        assert await self.query(OUT_OF_ORDER) == []
        for table in ("effects", "reliamq_outbox_sent"):
            assert await self.query(f"SELECT count(*) FROM {table}") == await self.query("SELECT count(*) FROM orders")


def url_on(server):
    return server.url("shop").replace("postgres@", "shop@")


@pytest.fixture
def old():
    with run_postgresql(postgresql_17, port=free_ports(1, PORTS)[0], wal_level="logical") as server:
        upgrades.execute(server.url("postgres"), *CREATE_DATABASE)
        upgrades.execute(url_on(server), *CREATE_TABLES)
        yield server


@pytest.fixture
def new():
    with run_postgresql(port=free_ports(1, PORTS)[0]) as server:
        yield server


@pytest.fixture
def broker(tmp_path):
    with run_restorable_redis(tmp_path) as server:
        yield server


@pytest.fixture
async def job(broker, old):
    job = MainJob(broker.url, url_on(old))
    await mark_servers(job.create_app())
    return job


def replicate(old, new, sequences=None):
    upgrades.execute(new.url("postgres"), *CREATE_DATABASE)
    upgrades.start_replication(old.url("shop"), new.url("shop"))
    upgrades.finish_replication(old.url("shop"), new.url("shop"), "shop")

    statements = upgrades.execute(old.url("shop"), sequences or titled("operations/databases.md", "Copy the sequences"))
    upgrades.execute(new.url("shop"), *statements)


async def assert_no_findings(job, instances, caplog):
    deadline = anyio.current_time() + OBSERVED_SECONDS
    while anyio.current_time() < deadline:
        assert list((await job.create_app().status()).findings) == []
        await anyio.sleep(2)

    for app in instances:
        await run_job(app, "shared-groups")
    assert [message for message in caplog.messages if "has lost data" in message or "another database" in message] == []


async def assert_original_is_protected(job):
    for url in (job.database, job.database.replace("127.0.0.1", "localhost")):
        with pytest.raises(ConfigurationError, match="the database that was marked as 'production'"):
            await reset_copy(job.create_app("staging", database=url), [address_of(make_url(url))], notify=print)


async def send_without_workers(job):
    app = job.create_app()
    async with app, running(app.run_relay):
        await job.place(app, 10)
        await job.wait_for_relay()


async def repair(job, lost):
    result = await job.create_app().reconcile(since=timedelta(days=1), repair=True)
    assert [(totals.missing, totals.unknown) for totals in result.groups] == [(lost, 0)]
    async with job.instance():
        await job.verify_effects()


@pytest.mark.parametrize("upgrade", [upgrades.run_pg_upgrade, replicate], ids=["pg_upgrade", "logical replication"])
async def test_running_processes_continue_on_the_new_server(upgrade, job, old, new, broker, caplog):
    async with job.instance() as first, job.instance() as second:
        await job.place(first, 20)
        async with running(partial(job.place_until, first)):
            await run_sync(upgrade, old, new)
            await run_sync(upgrades.take_over_port, old, new)
            async with job.instance() as third:
                await assert_no_findings(job, [first, second, third], caplog)

        await job.place(second, 20)
        await job.verify_effects()

    await assert_original_is_protected(job)
    await run_sync(broker.snapshot)
    await send_without_workers(job)
    await run_sync(broker.restore)
    await repair(job, lost=10)


async def test_a_worker_with_a_slow_connection_is_not_another_environment(job, old, new, caplog, monkeypatch):
    with Proxy(free_ports(1, PORTS)[0], old.port) as proxy:
        slow_url = job.database.replace(f":{old.port}/", f":{proxy.listen}/")
        async with job.instance(database=slow_url) as slow:
            await job.place(slow, 20)
            await job.verify_effects()

            await run_sync(upgrades.run_pg_upgrade, old, new)
            proxy.delay(SLOW_SECONDS)
            await run_sync(upgrades.take_over_port, old, new)
            async with job.instance() as fast:
                await assert_no_findings(job, [fast], caplog)

                with monkeypatch.context() as patch:  # the status command cannot read the id in time either
                    patch.setattr("reliamq.deployment.registry.service.TIMEOUT_SECONDS", 0)
                    assert list((await job.create_app().status()).findings) == []

                proxy.heal()
                await job.place(fast, 20)
                await job.verify_effects()


async def test_a_restart_with_the_new_url_and_a_restarted_sequence(job, old, new, caplog):
    async with job.instance() as first, job.instance():
        await job.place(first, 20)
        await job.verify_effects()
        await run_sync(replicate, old, new, SET_TO_HIGHEST)

    job.database = url_on(new)
    async with job.instance() as first, job.instance() as second:
        await job.place(first, 20)
        await assert_no_findings(job, [first, second], caplog)
        await job.verify_effects()

    await assert_original_is_protected(job)


async def test_a_repair_across_a_restarted_sequence_is_complete_and_in_order(job, old, new, broker):
    async with job.instance() as app:
        await job.place(app, 5)
        await job.verify_effects()
    await run_sync(broker.snapshot)
    await send_without_workers(job)

    await run_sync(replicate, old, new, SET_TO_HIGHEST)
    job.database = url_on(new)
    await send_without_workers(job)

    await run_sync(broker.restore)
    await repair(job, lost=20)
