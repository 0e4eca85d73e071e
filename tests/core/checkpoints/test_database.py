"""The application's database goes back in time, and the broker does not."""

import logging
import re
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import anyio
import pytest
from sqlalchemy import text

from reliamq.database import open_sync_engine
from reliamq.durability.checkpoints import monitor
from reliamq.idempotency import commits
from tests.core.checkpoints.conftest import restorable_params
from tests.core.checkpoints.ledger import Ledger, loss_reports, wait_for_loss_report
from tests.core.tenancy.test_tenants import Hotel, in_file
from tests.support.databases import KINDS, database_url
from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import PORTS, run_postgresql, run_standby
from tests.support.servers.restorable import RestorableFile, RestorableServer, run_restorable_postgresql
from tests.support.tenants import sql
from tests.support.tiers import soak
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr(monitor, "IDLE_READ_SECONDS", 1.0)
    monkeypatch.setattr(commits, "IDLE_VERIFY_SECONDS", 1.0)


@pytest.fixture
def database():
    with run_postgresql(port=free_ports(1, PORTS)[0]) as server:
        yield RestorableServer(server.url("postgres"), server.data, server.process.stop, server.process.start)


@pytest.fixture
def embedded(tmp_path):
    return RestorableFile(tmp_path)


@contextmanager
def connected(url):
    with open_sync_engine(url) as engine, engine.begin() as connection:
        yield connection


async def replay(ledger, report):
    async with ledger.app.outbox_store() as store:
        assert "--since all" in report
        await store.replay(since=datetime.fromtimestamp(0, UTC))


async def snapshot_with_a_backlog(ledger, database):
    """Take a snapshot in which 1 is handled, 2 and 3 were sent half an hour ago, 4 is unsent and 5 is delayed."""
    async with ledger.running(relay=True):
        await ledger.add_to_outbox([1])
        await ledger.wait_until_booked(1)

    async with ledger.running(worker=False, relay=True):
        await ledger.add_to_outbox([2, 3])
        await ledger.wait_until_sent()
    with connected(database.url) as connection:
        connection.execute(text("UPDATE reliamq_outbox_sent SET sent_at = sent_at - 1800"))
        connection.execute(text("UPDATE reliamq_history_group SET first_seen_at = first_seen_at - 1800"))

    async with ledger.running(worker=False):
        await ledger.add_to_outbox([4])
        await ledger.add_to_outbox([5], delay=timedelta(seconds=0.1))
    database.snapshot()


@pytest.mark.parametrize(
    "broker",
    [
        pytest.param("embedded", marks=pytest.mark.full("postgresql")),
        *restorable_params("valkey"),
        *soak("kafka", "nats", "postgresql", "rabbitmq"),
    ],
    indirect=True,
)
async def test_a_replay_after_a_restore_of_the_database_applies_every_row_once(broker, database, caplog):
    ledger = Ledger(broker.url, database.url)
    await snapshot_with_a_backlog(ledger, database)
    async with ledger.running(relay=True):
        await ledger.wait_until_booked(5)
        await ledger.wait_until_idle()
        await ledger.wait_for_checkpoints(1)

    database.restore()
    async with ledger.running():
        report = await wait_for_loss_report(caplog, "database")
        await replay(ledger, report)

    async with ledger.running(relay=True):
        await ledger.wait_until_booked(5)
        await ledger.wait_until_idle()

    assert await ledger.booked() == [1, 2, 3, 4, 5]
    assert await ledger.servers_with_losses() == ["database"]
    # The relay has started later, and reports the loss too if it had written a checkpoint
    assert [line for line in loss_reports(caplog, "database") if not line.startswith("the relay of")] == [report]
    assert loss_reports(caplog) == []


@pytest.mark.full("postgresql")
async def test_running_processes_report_a_restore_once_and_recover(embedded, database, caplog):
    ledger = Ledger(embedded.url, database.url)
    await snapshot_with_a_backlog(ledger, database)

    async with ledger.running(relay=True):
        await ledger.wait_until_booked(5)
        await ledger.wait_until_idle()
        await ledger.wait_for_checkpoints(1)
        database.restore()

        report = await wait_for_loss_report(caplog, "database")
        await replay(ledger, report)
        await ledger.add_to_outbox([6])
        await ledger.wait_until_sent()
        await ledger.wait_until_idle()
        await ledger.wait_for_checkpoints(2)

    assert sorted(await ledger.booked()) == [1, 2, 3, 4, 5, 6]
    assert loss_reports(caplog, "database") == [report]
    assert await ledger.servers_with_losses() == ["database"]
    start, end = map(datetime.fromisoformat, re.search(r"between (\S+) and (\S+)", report).groups())
    assert datetime.now(UTC) - timedelta(minutes=10) < start < end <= datetime.now(UTC)


@pytest.mark.full("postgresql")
async def test_a_failover_that_loses_only_the_last_commit_is_reported(embedded, caplog, monkeypatch):
    monkeypatch.setattr(monitor, "BUSY_INTERVAL_SECONDS", 3600.0)  # no checkpoint follows the commit
    port, standby_port = free_ports(2, PORTS)

    with run_postgresql(port=port) as primary:
        ledger = Ledger(embedded.url, failover_url(port, standby_port))
        async with ledger.running():
            await ledger.publish([1])
            await ledger.wait_until_booked(1)
            await ledger.wait_for_checkpoint_above(0)

            with run_standby(primary, port=standby_port) as standby:
                standby.process.stop()
                await ledger.publish([2])
                await ledger.wait_until_booked(2)
                await ledger.wait_until_idle()
                primary.process.stop()
                standby.process.start()
                standby.promote()

                await ledger.publish([3])
                await ledger.wait_until_booked(3)

                assert await ledger.booked() == [1, 3]
                await wait_for_loss_report(caplog, "database")


def failover_url(*ports):
    hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
    return f"postgresql://postgres@{hosts}/postgres"


@pytest.mark.full("postgresql")
async def test_a_synchronous_failover_is_not_reported_as_a_loss(embedded, caplog):
    port, standby_port = free_ports(2, PORTS)

    with run_postgresql(port=port) as primary, run_standby(primary, port=standby_port) as standby:
        primary.wait_for_standbys()
        ledger = Ledger(embedded.url, failover_url(port, standby_port))
        async with ledger.running():
            await ledger.publish([1])
            await ledger.wait_until_booked(1)

            primary.process.stop()
            await ledger.publish([2])
            standby.promote()

            await ledger.wait_until_booked(2)
            await ledger.wait_for_checkpoints(2)

    assert loss_reports(caplog, "database") == loss_reports(caplog) == []


async def wait_for_checkpoint_warning(caplog):
    await eventually(lambda: "cannot keep checkpoints in the database" in caplog.text)


@pytest.mark.full("postgresql")
async def test_an_outage_of_the_database_is_not_reported_as_a_loss(embedded, database, caplog):
    ledger = Ledger(embedded.url, database.url)

    async with ledger.running():
        await ledger.wait_for_checkpoint_above(0)
        database.stop()
        await ledger.publish([1])
        await wait_for_checkpoint_warning(caplog)
        database.start()

        await ledger.wait_until_booked(1)
        await ledger.wait_for_checkpoints(2)

    assert loss_reports(caplog, "database") == loss_reports(caplog) == []


@pytest.mark.full("postgresql")
async def test_a_restore_of_the_broker_is_reported_although_the_first_read_of_the_database_fails(
    embedded, database, caplog
):
    ledger = Ledger(embedded.url, database.url)
    async with ledger.running():
        await ledger.wait_for_checkpoint_above(0)
        embedded.snapshot()
        await ledger.wait_for_checkpoints(2)
    embedded.restore()

    with connected(database.url) as connection:
        connection.execute(text("ALTER DATABASE postgres SET lock_timeout = '200ms'"))

    async with ledger.running(worker=False), anyio.create_task_group() as tasks:
        stop = anyio.Event()
        with connected(database.url) as connection:
            connection.execute(text("LOCK TABLE reliamq_lock"))
            tasks.start_soon(ledger.app.run_worker, stop)
            await wait_for_checkpoint_warning(caplog)

        await wait_for_loss_report(caplog)
        stop.set()


@pytest.mark.full("postgresql")
async def test_a_running_worker_reports_a_restore_of_a_database_that_is_also_the_broker(tmp_path, caplog):
    with run_restorable_postgresql(tmp_path) as server:
        ledger = Ledger(server.url, server.url.partition("?")[0])
        async with ledger.running():
            server.snapshot()
            await ledger.publish([1])
            await ledger.wait_until_booked(1)
            await ledger.wait_for_checkpoints(1)
            server.restore()

            await wait_for_loss_report(caplog, "database")


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.full
async def test_a_lost_commit_is_reported_on_every_database_and_a_stored_one_is_not(
    kind, request, embedded, tmp_path, caplog
):
    ledger = Ledger(embedded.url, database_url(request, kind, tmp_path))

    async with ledger.running():
        await ledger.wait_for_checkpoints(3)
        await ledger.wait_until_idle()
        assert loss_reports(caplog, "database") == []

        await ledger.forget_effects()

        assert "the commit that applied message" in await wait_for_loss_report(caplog, "database")


@pytest.mark.full
async def test_a_replaced_database_is_reported(embedded, tmp_path, caplog):
    ledger = Ledger(embedded.url, f"sqlite:///{tmp_path}/first.db")
    async with ledger.running():
        await ledger.wait_for_checkpoint_above(0)

    async with Ledger(embedded.url, f"sqlite:///{tmp_path}/second.db").running():
        report = await wait_for_loss_report(caplog, "database")

    assert "--since all" in report


@pytest.mark.full
async def test_another_url_for_the_same_broker_is_not_reported_as_a_loss(embedded, tmp_path, caplog):
    for url in (embedded.url, embedded.url.replace("/broker.db", "/./broker.db"), embedded.url):
        ledger = Ledger(url, f"sqlite:///{tmp_path}/app.db")
        async with ledger.running():
            await ledger.wait_for_checkpoints(1)

    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []


@pytest.mark.full
async def test_a_restore_of_a_tenants_database_is_reported_with_the_tenant(embedded, tmp_path, caplog):
    tenant = await in_file(tmp_path, "north")
    hotel = Hotel(None, tenant, broker=embedded.url)

    async with hotel.app, hotel.serving():
        await hotel.place(tenant, 1)
        await eventually(lambda: hotel.mailed)

        await sql(tenant.database, "DELETE FROM bookings", "DELETE FROM reliamq_processed")

        assert "tenant 'north'" in await wait_for_loss_report(caplog, "database")


@pytest.mark.full
async def test_a_worker_warns_if_it_cannot_verify_its_commits(embedded, tmp_path, caplog):
    url = f"sqlite:///{tmp_path}/app.db"
    ledger = Ledger(embedded.url, url)

    async with ledger.running():
        await ledger.publish([1])
        await ledger.wait_until_booked(1)
        await sql(url, "ALTER TABLE reliamq_processed RENAME TO renamed")

        await eventually(lambda: "cannot verify the latest commits" in caplog.text)

    assert loss_reports(caplog, "database") == []
