"""`previous_broker` with other settings and features."""

import sqlite3
from contextlib import closing

import anyio
import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import CloudEvents, ConfigurationError, Reliamq, Settings, Tenant, outbox
from reliamq.settings import masked
from reliamq.spi import NotSupported
from reliamq.testing import run
from tests.core.deployment.migration.system import Deployment
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_short_extended_lease")]


class Order(BaseModel):
    number: int


@pytest.fixture
def urls(tmp_path):
    return {"broker": f"embedded:///{tmp_path}/new.db", "previous_broker": f"embedded:///{tmp_path}/old.db"}


def message_ids(path):
    """Return the ids of the messages in the file of an embedded broker."""
    with closing(sqlite3.connect(path)) as connection:
        return [message_id for (message_id,) in connection.execute("SELECT id FROM message")]


async def wait_until_complete(app):
    async def is_complete():
        await anyio.sleep(4)
        return (await app.status()).migration.is_complete

    await eventually(is_complete, 300)


@pytest.mark.parametrize("broker", [None, "embedded:///old.db"])
def test_previous_broker_needs_another_broker(broker):
    with pytest.raises(ConfigurationError, match="broker must be the URL of another broker"):
        Settings(broker=broker, previous_broker="embedded:///old.db")


def test_the_password_of_the_previous_broker_is_masked(monkeypatch):
    monkeypatch.setenv("RELIAMQ_PREVIOUS_BROKER", "redis://:secret@old\n")

    settings = Settings(broker="embedded:///new.db")

    assert settings.previous_broker == "redis://:secret@old"
    assert "secret" not in repr(settings) + repr(Reliamq(settings).backend)


@pytest.mark.parametrize("credentials", ["", "user:secret@"])
def test_masking_keeps_both_urls_readable(credentials):
    backend = Reliamq(Settings(broker="kafka://new:9092", previous_broker=f"redis://{credentials}old:6379")).backend

    assert masked(backend.url).startswith("kafka://new:9092 (migrating from redis://")
    assert "secret" not in masked(backend.url)


async def test_another_url_of_the_same_broker_is_refused(tmp_path):
    (tmp_path / "alias").symlink_to(tmp_path)
    urls = {"broker": f"embedded:///{tmp_path}/broker.db", "previous_broker": f"embedded:///{tmp_path}/alias/broker.db"}
    app = Reliamq(Settings(**urls))
    app.topic("orders", Order, groups=["billing"])

    with pytest.raises(ConfigurationError, match="lead to the same broker"):
        await app.__aenter__()


async def test_a_broker_in_memory_is_refused(urls):
    app = Reliamq(Settings(**{**urls, "broker": "memory://"}))

    with pytest.raises(NotSupported, match="in the memory of one process"):
        await app.__aenter__()


async def test_an_external_topic_must_name_its_broker(urls):
    app = Reliamq(Settings(**urls))
    app.topic("partner-orders", Order, external=CloudEvents())

    with pytest.raises(NotSupported, match="cannot move with previous_broker; add the broker that has it"):
        await app.__aenter__()


async def test_the_status_creates_nothing(urls, tmp_path):
    app = Reliamq(Settings(**urls))
    app.topic("orders", Order, groups=["billing"])

    migration = (await app.status()).migration

    assert migration.topics["orders"].waiting_for == ["no worker or relay is running with both settings; start one"]
    assert list(tmp_path.glob("*.db")) == []


async def test_the_test_harness_ignores_previous_broker(urls, tmp_path):
    app = Reliamq(Settings(**urls))
    orders = app.topic("orders", Order)
    handled = []

    @app.handler(orders, group="billing", effects="repeatable")
    async def handle(order: Order) -> None:
        handled.append(order.number)

    async with run(app) as stage:
        await orders.publish(Order(number=1))
        await stage.settled()

    assert handled == [1]
    assert list(tmp_path.glob("*.db")) == []


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_a_topic_with_a_named_broker_stays_there(urls, tmp_path):
    app = Reliamq(Settings(**urls, brokers={"legacy": urls["previous_broker"]}))
    topics = [app.topic("orders", Order), app.topic("partner-orders", Order, broker="legacy")]
    handled = []

    async def handle(order: Order) -> None:
        handled.append(order.number)

    for topic in topics:
        app.handler(topic, group="billing", effects="repeatable")(handle)

    deployment = Deployment(app, has_worker=True, has_relay=False)
    await deployment.wait_until_open()
    await wait_until_complete(app)
    assert list((await app.status()).migration.topics) == ["orders"]

    confirmations = [await topic.publish(Order(number=number)) for number, topic in enumerate(topics)]
    await eventually(lambda: sorted(handled) == [0, 1])
    await deployment.stop()

    assert [message_ids(tmp_path / name) for name in ("new.db", "old.db")] == [
        [each.message_id] for each in confirmations
    ]


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_the_outboxes_of_tenants_move_together(urls, tmp_path):
    tenants = [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.sqlite") for name in ("acme", "globex")]
    app = Reliamq(Settings(**urls), tenants=lambda: tenants)
    orders = app.topic("orders", Order, key=lambda order: "account")
    handled = []

    @app.handler(orders, group="billing", effects="transaction")
    async def handle(order: Order, session: AsyncSession, tenant: Tenant) -> None:
        handled.append((tenant.name, order.number))

    async def place(number):
        for tenant in tenants:
            async with app.transaction(tenant=tenant.name) as session:
                outbox.add(session, orders, Order(number=number))

    deployment = Deployment(app, has_worker=True, has_relay=True)
    await deployment.wait_until_open()
    await place(1)
    await wait_until_complete(app)
    await place(2)
    await eventually(lambda: len(handled) == 4)
    await deployment.stop()

    assert sorted(handled, key=lambda each: each[0]) == [("acme", 1), ("acme", 2), ("globex", 1), ("globex", 2)]
    assert [len(message_ids(tmp_path / name)) for name in ("old.db", "new.db")] == [2, 2]
