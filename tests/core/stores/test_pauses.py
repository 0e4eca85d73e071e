"""Pausing a group: the stored state, invalid arguments, and the behavior of a worker in this process."""

from __future__ import annotations

import getpass
import json
import logging
import sys
import uuid
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import httpx
import pytest
from sqlalchemy import make_url

from reliamq import Batch, ConfigurationError, Delivery, Reliamq, Settings, Tenant
from reliamq.asgi import Monitor
from reliamq.settings import TableSettings
from reliamq.spi import NotPermitted
from tests.integrations.django_project.project import Project
from tests.support.broker_app import running_worker
from tests.support.databases import MYSQL, database_url
from tests.support.docs import reliamq
from tests.support.tenants import Order, sql
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
PAUSED_LOG = "stops consuming"
UNREADABLE_LOG = "cannot read the paused groups"


class Shop:
    """Group `billing` has two topics, and `mail` has one. `done` has the group and the number of each call."""

    def __init__(self, database: str | None, tenants: list[Tenant] | None = None, **settings: Any) -> None:
        settings = settings if "brokers" in settings else {"broker": f"memory://{uuid.uuid4()}", **settings}
        self.app = Reliamq(Settings(database=database, **settings), tenants=(lambda: tenants) if tenants else None)
        self.orders = self.app.topic("orders", Order)
        self.done = set[tuple[str, int]]()
        self.refunds = self.app.topic("refunds", Order, broker="second" if "brokers" in settings else None)

        async def record(order: Order, delivery: Delivery) -> None:
            self.done.add((delivery.group, order.number))

        for topic, group in ((self.orders, "billing"), (self.refunds, "billing"), (self.orders, "mail")):
            self.app.handler(topic, group=group, effects="repeatable")(record)


@pytest.fixture
def database(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/app.db"


@pytest.mark.parametrize("driver", ["psycopg", *full("sqlite", "asyncpg"), MYSQL])
async def test_the_first_pause_stays_until_a_resume_and_each_call_logs_one_line(
    request: pytest.FixtureRequest, driver: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    url = database_url(request, driver, tmp_path)
    tables = TableSettings(prefix="shop_")
    app = Shop(url, tables=tables).app
    assert await app.paused() == {}
    with pytest.raises(ConfigurationError, match="has no table shop_lock yet"):
        await app.pause("billing", by="ada")
    await app.create_tables()
    await app.pause("billing", by="äda\n\x00\x1b\u202e\ud800" + "x" * 200)
    first = await app.paused()
    await app.pause("billing", by="bob")
    await app.resume("mail", by="bob")

    assert await Shop(url, tables=tables).app.paused() == first
    assert first["billing"].by == r"äda\n\x00\x1b\u202e\ud800".ljust(100, "x")
    assert abs(first["billing"].since - datetime.now(UTC)) < timedelta(minutes=10)
    await app.resume("billing", by="eve")
    assert await app.paused() == {}
    assert [record.message for record in caplog.records if record.name == "reliamq.pausing"] == [
        f"group 'billing' is paused by {first['billing'].by}",
        "group 'billing' is paused by bob; it was paused already",
        "group 'mail' is resumed by bob; it was not paused",
        "group 'billing' is resumed by eve",
    ]


@pytest.mark.parametrize("action", [Reliamq.pause, Reliamq.resume])
async def test_an_unknown_group_a_blank_user_or_a_missing_database_is_refused(database: str, action: Any) -> None:
    with pytest.raises(ConfigurationError, match=r"no group 'bill\\ning'; it has billing, mail"):
        await action(Shop(database).app, "bill\ning", by="ada")
    for by in ("", " ", None):
        with pytest.raises(ConfigurationError, match="by"):
            await action(Shop(database).app, "billing", by=by)
    for tenants in (None, [Tenant("one", database=database)]):
        with pytest.raises(ConfigurationError, match="pausing a group needs a database"):
            await action(Shop(None, tenants).app, "billing", by="ada")
        assert await Shop(None, tenants).app.paused() == {}


async def test_a_group_pauses_on_all_its_brokers_and_stays_ready_while_other_groups_continue(database: str) -> None:
    shop = Shop(database, broker=f"memory://{uuid.uuid4()}", brokers={"second": f"memory://{uuid.uuid4()}"})
    monitor = httpx.AsyncClient(transport=httpx.ASGITransport(Monitor(shop.app)), base_url="http://monitor")

    async def is_pause_in_metrics() -> bool:
        return 'paused_seconds_total{messaging_consumer_group_name="billing"' in (await monitor.get("/metrics")).text

    async with shop.app as app, monitor:
        await app.pause("billing", by="ada")
        await shop.orders.publish(Order(number=1))
        await shop.refunds.publish(Order(number=2))
        async with running_worker(app):
            await eventually(is_pause_in_metrics)
            await eventually(lambda: app.health().ready and bool(shop.done))
            assert (shop.done, list((await app.status()).paused or ())) == ({("mail", 1)}, ["billing"])
            await app.resume("billing", by="ada")
            await eventually(lambda: len(shop.done) == 3)


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_with_tenants_the_pause_is_in_the_database_of_the_settings(database: str, tmp_path: Path) -> None:
    shop = Shop(database, [Tenant("one", database=f"sqlite:///{tmp_path}/one.db")])
    async with shop.app as app:
        await app.pause("billing", by="ada")
        await shop.orders.publish(Order(number=1), tenant="one")
        async with running_worker(app):
            await eventually(lambda: shop.done)
            assert (shop.done, list((await app.status()).paused or ())) == ({("mail", 1)}, ["billing"])
            await app.resume("billing", by="ada")
            await eventually(lambda: len(shop.done) == 2)


@pytest.mark.full
async def test_the_group_of_a_schedule_can_be_paused(database: str) -> None:
    app = Reliamq(Settings(broker=f"memory://{uuid.uuid4()}", database=database))

    @app.every("0 3 * * *")
    async def nightly() -> None: ...

    async with app:
        await app.pause(app.handlers[0].group, by="ada")
        assert list(await app.paused()) == [app.handlers[0].group]


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("size", [100, 3], ids=["filling", "failing"])
async def test_a_batch_that_is_filling_or_fails_during_a_pause_waits_for_the_resume(
    database: str, size: int, caplog: pytest.LogCaptureFixture
) -> None:
    app = Reliamq(Settings(broker=f"memory://{uuid.uuid4()}", database=database))
    orders = app.topic("orders", Order, key=lambda order: order.account)
    done = list[int]()

    async def has_consumers(count: int) -> bool:
        return sum(len(group.members) for group in (await app.status()).groups or ()) == count

    @app.handler(orders, group="billing", effects="repeatable", batch=Batch(size, within=timedelta(seconds=20)))
    async def bill(batch: list[Order]) -> None:
        if "resumes consuming" not in caplog.text:
            await eventually(lambda: PAUSED_LOG in caplog.text)
            done.extend([-1] * (len(batch) == 1))  # a retry of a single message during the pause
            raise ConnectionError
        done.extend(order.number for order in batch)

    async with app:
        for number in range(3):
            await orders.publish(Order(number=number))
        async with running_worker(app):
            await eventually(lambda: has_consumers(1))
            await app.pause("billing", by="ada")
            await eventually(lambda: has_consumers(0))
            for number in range(3, 300):
                await orders.publish(Order(number=number))
            await app.resume("billing", by="ada")
            await eventually(lambda: len(done) >= 200)
    assert done == list(range(len(done)))


@pytest.fixture
async def user(postgresql_url: str) -> AsyncIterator[str]:
    """The name of a user who has permissions on all tables of reliamq."""
    name = f"user_{uuid.uuid4().hex[:8]}"
    await Shop(postgresql_url).app.create_tables()
    await sql(postgresql_url, f"CREATE USER {name}", f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {name}")
    yield name
    await sql(postgresql_url, f"DROP OWNED BY {name}", f"DROP USER {name}")


def as_user(url: str, name: str) -> str:
    return make_url(url).set(username=name, password=None).render_as_string()


@pytest.mark.full
async def test_a_worker_without_permission_to_read_pauses_runs_and_logs_it_once(
    postgresql_url: str, user: str, caplog: pytest.LogCaptureFixture
) -> None:
    await sql(postgresql_url, f"REVOKE ALL ON reliamq_lock FROM {user}")
    shop = Shop(as_user(postgresql_url, user))
    async with shop.app as app, running_worker(app):
        await shop.orders.publish(Order(number=1))
        await eventually(lambda: len(shop.done) == 2)
        assert (await app.status()).paused is None
        with pytest.raises(NotPermitted, match="reliamq_lock"):
            await app.pause("billing", by="ada")
    assert caplog.text.count(UNREADABLE_LOG) == 1


@pytest.mark.full
async def test_a_worker_stays_paused_while_its_database_is_unavailable(
    postgresql_url: str, user: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "reliamq.pausing")
    shop = Shop(as_user(postgresql_url, user))
    operator = Shop(postgresql_url).app
    await operator.pause("billing", by="ada")
    async with shop.app as app, running_worker(app):
        await eventually(lambda: PAUSED_LOG in caplog.text)
        await sql(postgresql_url, f"ALTER USER {user} CONNECTION LIMIT 0")
        await sql(postgresql_url, f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{user}'")
        await eventually(lambda: UNREADABLE_LOG in caplog.text)
        await operator.resume("billing", by="ada")
        await shop.orders.publish(Order(number=1))
        await eventually(lambda: shop.done)
        assert shop.done == {("mail", 1)}
        await sql(postgresql_url, f"ALTER USER {user} CONNECTION LIMIT -1")
        await eventually(lambda: len(shop.done) == 2)
    assert (caplog.text.count(UNREADABLE_LOG), caplog.text.count("can be read again")) == (1, 1)


@pytest.mark.full
async def test_the_commands_name_the_user_and_status_shows_the_pause(tmp_path: Path, database: str) -> None:
    broker = f"embedded:///{tmp_path}/broker.db"
    program = f"from {__name__} import Shop\napp = Shop({database!r}, broker={broker!r}).app"
    (tmp_path / "shop.py").write_text(program)
    async with Shop(database, broker=broker).app:
        pass

    assert reliamq(tmp_path, "pause", "shop:app", "billing").returncode == 0
    assert f"group billing: paused by {getpass.getuser()} since " in reliamq(tmp_path, "status", "shop:app").stdout
    status = reliamq(tmp_path, "status", "shop:app", "--json", "--max-age", "1s")
    assert (status.returncode, json.loads(status.stdout)["paused"]["billing"]["by"]) == (0, getpass.getuser())
    refused = reliamq(tmp_path, "resume", "shop:app", "unknown")
    assert (refused.returncode, "it has billing, mail" in refused.stderr) == (2, True)
    assert reliamq(tmp_path, "resume", "shop:app", "billing").returncode == 0
    assert "paused" not in reliamq(tmp_path, "status", "shop:app").stdout


@pytest.mark.soak
def test_a_django_project_pauses_by_its_own_command(tmp_path: Path, database: str) -> None:
    project = Project(tmp_path / "project", Path(sys.executable), database)
    project.manage("migrate")
    project.manage("reliamq", "pause", "accounting")
    assert project.rows("SELECT owner FROM reliamq_lock") == [(getpass.getuser(),)]
    project.manage("reliamq", "resume", "accounting")
    assert project.rows("SELECT owner FROM reliamq_lock") == []
