"""A relay reports a restored database or broker, although no worker runs."""

import asyncio
import logging
import time
from contextlib import suppress

import anyio
import pytest

from reliamq import Tenant, outbox
from reliamq.durability.checkpoints.monitor import CheckpointMonitor
from reliamq.spi import NotPermitted
from reliamq_embedded.checkpoints import EmbeddedCheckpoints
from tests.core.history.reconciling import Order, Service
from tests.support.servers.restorable import RestorableFile
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

IS_CHECKPOINT = f"name LIKE 'reliamq-checkpoint/%' AND token < {2**53}"


def restorable_database(folder):
    (folder / "database").mkdir()
    database = RestorableFile(folder / "database")
    database.url = database.url.replace("embedded:", "sqlite:")
    return database


def publisher(folder, name="shop", **settings):
    return Service(folder, name, groups=["billing"], durability="development", **settings)


def reports(caplog, server):
    return [message for message in caplog.messages if f"the {server} has lost data" in message]


async def place(shop, tenant=None):
    async with shop.app.transaction(tenant=tenant) as session:
        outbox.add(session, shop.orders, Order())


async def keep_busy(shop, tenant=None, rounds=3):
    """Place orders until the checkpoints have changed several times."""
    seen = set()

    async def has_changed():
        await place(shop, tenant)
        await anyio.sleep(0.1)  # limits the rate of messages
        seen.update(await sql(shop.database, f"SELECT max(token) FROM reliamq_lock WHERE {IS_CHECKPOINT}"))
        return len(seen) >= rounds

    await eventually(has_changed)


@pytest.mark.full
async def test_a_restarted_relay_reports_a_restored_database(tmp_path, caplog):
    database = restorable_database(tmp_path)
    shop = publisher(tmp_path, database=database.url)
    async with shop.running(shop.app.run_relay):
        await eventually(lambda: sql(shop.database, f"SELECT 1 FROM reliamq_lock WHERE {IS_CHECKPOINT}"))
        await anyio.to_thread.run_sync(database.snapshot)
        await keep_busy(shop, rounds=2)
    assert not reports(caplog, "database")

    database.restore()
    shop = publisher(tmp_path, database=database.url)
    async with shop.running(shop.app.run_relay):
        (report,) = await eventually(lambda: reports(caplog, "database"))

    assert "advance the database's sequences" in report
    assert not reports(caplog, "broker")


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("change", ["added", pytest.param("removed", marks=pytest.mark.full)])
async def test_a_restore_is_reported_although_the_first_topic_has_changed(change, tmp_path, caplog):
    database = restorable_database(tmp_path)

    async def run(*, is_changed):
        shop = publisher(tmp_path, database=database.url)
        if is_changed == (change == "added"):
            shop.app.topic("accounts", Order, groups=["billing"])
        async with shop.running(shop.app.run_relay):
            await place(shop)
            await anyio.sleep(3)

    await run(is_changed=False)
    database.snapshot()
    await run(is_changed=False)
    assert not reports(caplog, "database")

    database.restore()
    for is_changed in (True, True, False):
        await run(is_changed=is_changed)
        assert len(reports(caplog, "database")) == 1
    assert not reports(caplog, "broker")


@pytest.mark.full
@pytest.mark.parametrize("is_permitted", [True, False])
async def test_a_running_relay_reports_a_restored_database(is_permitted, tmp_path, caplog, monkeypatch):
    def refuse(backend):
        raise NotPermitted(backend.url, "checkpoints", "grant it")

    database = restorable_database(tmp_path)
    shop = publisher(tmp_path, database=database.url)
    if not is_permitted:
        monkeypatch.setattr(type(shop.app.backend), "checkpoints", refuse)
    await shop.start()
    database.snapshot()

    async with shop.running(shop.app.run_relay):
        await keep_busy(shop)
        await anyio.to_thread.run_sync(database.restore)
        await keep_busy(shop)

    assert len(reports(caplog, "database")) == 1


@pytest.mark.full
async def test_a_restarted_relay_reports_the_restored_database_of_a_tenant(tmp_path, caplog):
    database = restorable_database(tmp_path)
    tenants = [Tenant("north", database=database.url), Tenant("south", database=f"sqlite:///{tmp_path}/south.db")]

    async def run():
        shop = publisher(tmp_path, tenants=lambda: tenants)
        async with shop.running(shop.app.run_relay):
            await place(shop, "south")
            await keep_busy(shop, "north", rounds=4)

    await run()
    database.snapshot()
    await run()
    assert not reports(caplog, "database")

    database.restore()
    await run()

    (report,) = reports(caplog, "database")
    assert "tenant 'north'" in report


@pytest.mark.full
async def test_a_broker_that_is_restored_while_the_consumer_is_stopped_is_reported(broker, tmp_path, caplog):
    shop = publisher(tmp_path, broker=broker.url)
    await shop.start()
    await anyio.to_thread.run_sync(broker.snapshot)
    async with shop.running(shop.app.run_relay):
        await eventually(lambda: sql(shop.database, f"SELECT 1 FROM reliamq_lock WHERE {IS_CHECKPOINT}"))
        await keep_busy(shop)
    assert not reports(caplog, "broker")

    await anyio.to_thread.run_sync(broker.restore)
    shop = publisher(tmp_path, broker=broker.url)
    async with shop.running(shop.app.run_relay):
        await eventually(lambda: reports(caplog, "broker"))

    assert not reports(caplog, "database")


@pytest.mark.full
async def test_several_relays_and_services_on_one_topic_report_nothing(tmp_path, caplog):
    async def run(name):
        for _ in range(2):
            shop = publisher(tmp_path, name)
            async with shop.running(shop.app.run_relay):
                await keep_busy(shop)

    async with anyio.create_task_group() as tasks:
        for name in ("shop", "shop", "kiosk"):
            tasks.start_soon(run, name)

    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []


async def test_a_relay_stops_cleanly_if_both_timeouts_of_its_last_checkpoint_expire_at_once(tmp_path, monkeypatch):
    attempts = []

    async def finish_late(monitor):
        attempts.append(monitor)
        with suppress(TimeoutError):
            async with asyncio.timeout(0.2):
                time.sleep(0.3)  # noqa: ASYNC251  # a busy event loop
                while True:
                    await asyncio.sleep(0)

    monkeypatch.setattr("reliamq.durability.relay.SHUTDOWN_SECONDS", 0.2)
    monkeypatch.setattr(CheckpointMonitor, "finish", finish_late)
    shop = publisher(tmp_path)
    stop = anyio.Event()

    async with shop.app:
        relay = asyncio.create_task(shop.app.run_relay(stop))
        await keep_busy(shop, rounds=2)
        stop.set()
        outcome = await asyncio.gather(relay, return_exceptions=True)

    assert attempts
    assert outcome == [None]


async def test_a_stopping_relay_does_not_reopen_checkpoints_that_it_has_closed(tmp_path, monkeypatch, caplog):
    """On RabbitMQ, that would open a connection that nothing closes."""
    reads = []

    async def refuse(checkpoints, groups):
        reads.append(groups)
        raise NotPermitted("embedded://", "checkpoints", "grant it")

    monkeypatch.setattr(EmbeddedCheckpoints, "read", refuse)
    shop = publisher(tmp_path)
    async with shop.running(shop.app.run_relay):
        await place(shop)
        await eventually(lambda: "cannot keep checkpoints on the broker" in caplog.text)
        reads.clear()

    assert reads == []
