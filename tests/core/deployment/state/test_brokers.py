"""An application that finds a new or wiped broker declares the groups that it remembers, and names the former one."""

from __future__ import annotations

import logging
import shutil
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import anyio
import pytest

from reliamq import BrokerUnavailable, Reliamq, Settings, Tenant
from reliamq.app import Internals, broker_optional
from reliamq.runtime.client_cache import borrow
from tests.core.checkpoints.conftest import BROKERS, restorable_params
from tests.support.broker_app import Broker
from tests.support.brokers import broker
from tests.support.databases import MYSQL, database_url
from tests.support.jobs import run_job, runner_of
from tests.support.outbox import running
from tests.support.services import Order, Service, broker_in, logged
from tests.support.tenants import sql
from tests.support.waiting import eventually

__all__ = ["broker"]

pytestmark = pytest.mark.anyio


async def deploy_both(folder: Path, **shop_settings: object) -> None:
    """Start the publisher, and while it runs, a consumer that it does not know. One message stays pending."""
    async with Service(folder, handles=["mail"], **shop_settings).app:
        await Service(folder, "billing", handles=["billing"], **_broker_of(shop_settings)).publish([0])


def _broker_of(settings: dict[str, object]) -> dict[str, object]:
    return {name: value for name, value in settings.items() if name in ("broker", "backends", "durability")}


def wipe(folder: Path) -> None:
    for file in folder.glob("old-broker.db*"):
        file.unlink()


@pytest.mark.full
async def test_a_swapped_broker_gets_the_groups_of_other_services_and_the_former_one_is_named(tmp_path, caplog):
    await deploy_both(tmp_path)
    new = broker_in(tmp_path, "new")

    shop = Service(tmp_path, handles=["mail"], broker=new)
    async with shop.app:
        assert await shop.groups() == {"mail", "billing"}
    await shop.relay(range(10))

    errors = logged(caplog, "old-broker.db", logging.ERROR)
    assert len(errors) == 2  # one for each start
    assert "previous_broker" in errors[0]
    assert "reliamq forget-broker" in errors[0]
    assert [finding.subject for finding in (await shop.app.status()).findings] == [
        f"former broker {Service(tmp_path).app.backend.url}"
    ]
    assert await shop.audit("old-broker.db")

    billing = Service(tmp_path, "billing", handles=["billing"], broker=new)
    await billing.work()
    assert sorted(billing.handled) == list(range(10))


@pytest.mark.full
async def test_no_message_is_lost_if_the_publisher_moves_first(broker: Broker, tmp_path, caplog):
    await deploy_both(tmp_path)
    new = {"broker": broker.url, "backends": {broker.name: broker.options}, "durability": broker.durability}

    await Service(tmp_path, handles=["mail"], **new).publish(range(10))
    billing = Service(tmp_path, "billing", handles=["billing"], **new)
    await billing.work()

    assert sorted(billing.handled) == list(range(10))
    assert len(logged(caplog, "former broker", logging.ERROR)) == 2


@pytest.mark.full
async def test_a_forgotten_broker_is_no_longer_reported_and_its_groups_are_still_declared(tmp_path, caplog):
    from reliamq.deployment.state import forget_former_brokers

    await deploy_both(tmp_path)
    shop = Service(tmp_path, handles=["mail"], broker=broker_in(tmp_path, "new"))
    context = Internals(shop.app).context

    assert len(await forget_former_brokers(context, dry_run=True)) == 1
    assert await shop.audit("former broker")
    assert not list(tmp_path.glob("new-broker.db*"))

    assert await forget_former_brokers(context, dry_run=False) == [Service(tmp_path).app.backend.url]
    await shop.start()
    assert not logged(caplog, "former broker")
    assert await shop.groups() == {"mail", "billing"}


@pytest.mark.full
async def test_neither_another_url_nor_a_wipe_is_a_change_of_broker(tmp_path, caplog):
    await deploy_both(tmp_path)
    for file in tmp_path.glob("old-broker.db*"):
        shutil.copy(file, tmp_path / file.name.replace("old", "moved"))

    moved = Service(tmp_path, handles=["mail"], broker=broker_in(tmp_path, "moved"))
    assert not await moved.audit("former broker")
    await moved.start()

    wipe(tmp_path)
    shop = Service(tmp_path, handles=["mail"])
    await shop.start()

    assert await shop.groups() == {"mail", "billing"}
    assert not logged(caplog, "former broker")
    assert not (await shop.app.status()).findings


@pytest.mark.parametrize("stale_read", ["list_groups", "read_identity"])
async def test_groups_are_restored_although_one_connection_still_leads_to_the_replaced_broker(
    tmp_path, monkeypatch, stale_read
):
    """RabbitMQ lists its groups over HTTP, and has its identity read over AMQP."""
    await Service(tmp_path, "billing", handles=["billing"]).start()
    shop = Service(tmp_path, handles=["mail"], broker=broker_in(tmp_path, "new"))
    behind_the_url = Service(tmp_path).app.backend

    def connect(_):
        return nullcontext(behind_the_url)

    async def read(name, *arguments):
        async with borrow(connect, None) if name == stale_read else connect(None) as backend:
            return await getattr(backend, name)(*arguments)

    for name in ("list_groups", "read_identity"):
        monkeypatch.setattr(shop.app.backend, name, partial(read, name))

    async with shop.app, runner_of(shop.app).sharing_connections():
        await run_job(shop.app, "deployment-state")
        assert await shop.groups() == {"mail"}

        behind_the_url = Service(tmp_path, broker=broker_in(tmp_path, "new")).app.backend
        await run_job(shop.app, "deployment-state")
        assert await shop.groups() == {"mail", "billing"}


@pytest.mark.full
async def test_a_deleted_group_does_not_come_back(tmp_path):
    await deploy_both(tmp_path)
    shop = Service(tmp_path, handles=["mail"])
    await shop.app.backend.delete_group("orders", "billing")

    await shop.start()
    assert await shop.groups() == {"mail"}

    shop = Service(tmp_path, handles=["mail"], broker=broker_in(tmp_path, "new"))
    await shop.start()
    assert await shop.groups() == {"mail"}


@pytest.mark.full
async def test_a_group_that_another_service_has_removed_from_the_new_broker_does_not_come_back(tmp_path):
    from reliamq.deployment.state import forget_group

    await deploy_both(tmp_path)
    new = broker_in(tmp_path, "new")
    billing = Service(tmp_path, "billing", broker=new)
    await billing.start()
    await billing.app.backend.delete_group("orders", "billing")
    await forget_group(Internals(billing.app).context, "orders", "billing")

    shop = Service(tmp_path, handles=["mail"], broker=new)
    await shop.start()

    assert await shop.groups() == {"mail"}


@pytest.mark.full
async def test_each_named_broker_is_remembered(tmp_path, caplog):
    def shop(eu: str) -> Service:
        brokers = {"eu": broker_in(tmp_path, eu)}
        service = Service(tmp_path, handles=["mail"], brokers=brokers, topic_options={"broker": "eu"})
        service.app.topic("returns", Order, groups=["refunds"])
        return service

    await Service(tmp_path, "billing", handles=["billing"], broker=broker_in(tmp_path, "first")).publish([0])
    await shop("first").start()
    await shop("second").start()

    assert await Service(tmp_path, broker=broker_in(tmp_path, "second")).groups() == {"mail", "billing"}
    (error,) = logged(caplog, "former broker")
    assert "first-broker.db" in error
    assert "returns" not in error


async def test_a_relay_without_the_application_declares_the_remembered_groups(tmp_path, caplog):
    await deploy_both(tmp_path)
    shop = Service(tmp_path, handles=["mail"])
    async with shop.app:
        await shop.add([1])

    new = broker_in(tmp_path, "new")
    relay = Reliamq(Settings(broker=new, database=shop.app.settings.database))
    async with relay, running(relay.run_relay):
        await shop.wait_until_sent()

    assert await Service(tmp_path, broker=new).groups() == {"mail", "billing"}
    assert len(logged(caplog, "former")) == 1


@pytest.mark.full
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg", MYSQL])
async def test_processes_that_start_together_share_one_deployment_state(driver, request, tmp_path, caplog):
    url = database_url(request, driver, tmp_path)
    await Service(tmp_path, "billing", handles=["billing"]).start()
    await Service(tmp_path, database=url).app.create_tables()

    caplog.set_level(logging.INFO, "reliamq.deployment")
    async with anyio.create_task_group() as tasks:
        for _ in range(3):
            tasks.start_soon(Service(tmp_path, handles=["mail"], database=url).start)

    shop = Service(tmp_path, database=url, broker=broker_in(tmp_path, "new"))
    await shop.start()
    assert await shop.groups() == {"mail", "billing"}
    assert not logged(caplog, "cannot", logging.INFO)


@pytest.mark.full
async def test_the_deployment_state_of_tenants_survives_a_change_of_the_first_tenant(tmp_path, caplog):
    def tenants(*names: str) -> dict[str, object]:
        found = [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in names]
        return {"tenants": lambda: found, "database": None}

    await deploy_both(tmp_path, **tenants("b", "c"))
    shop = Service(tmp_path, handles=["mail"], broker=broker_in(tmp_path, "new"), **tenants("a", "c"))
    await shop.start()

    assert await shop.groups() == {"mail", "billing"}
    assert logged(caplog, "former broker", logging.ERROR)


@pytest.mark.full
async def test_without_the_optional_tables_nothing_is_remembered_and_nothing_fails(tmp_path, caplog, monkeypatch):
    async def create_nothing(*_: object) -> None: ...

    monkeypatch.setattr("reliamq.stores.database.create_optional_tables", create_nothing)
    await deploy_both(tmp_path)
    shop = Service(tmp_path, handles=["mail"], broker=broker_in(tmp_path, "new"))
    await shop.relay([1])
    await shop.work()

    assert not await sql(shop.app.settings.database, "SELECT name FROM sqlite_master WHERE name LIKE '%history%'")
    assert not (await shop.app.status()).findings
    assert not [record for record in caplog.records if record.name == "reliamq.deployment"]


@pytest.mark.parametrize("name", restorable_params("rabbitmq", "nats", "valkey"))
async def test_a_relay_declares_the_groups_on_a_broker_that_is_wiped_while_it_runs(name, tmp_path, caplog):
    with BROKERS[name](tmp_path) as server:
        server.snapshot()
        settings = {"broker": server.url, "durability": "development"}
        await Service(tmp_path, "billing", handles=["billing"], **settings).start()

        shop = Service(tmp_path, handles=["mail"], **settings)
        async with shop.app, running(shop.app.run_relay):
            await shop.add([1])
            await shop.wait_until_sent()
            await anyio.to_thread.run_sync(server.restore)

            await shop.add([2])
            await shop.wait_until_sent()
            assert await shop.groups() == {"mail", "billing"}

        billing = Service(tmp_path, "billing", handles=["billing"], **settings)
        await billing.work()

    assert billing.handled == [2]
    assert not logged(caplog, "former broker")


@pytest.mark.full("nats")
async def test_a_broker_that_comes_up_after_the_application_gets_the_groups_first(tmp_path, caplog):
    await deploy_both(tmp_path)

    with BROKERS["nats"](tmp_path) as server:
        shop = Service(tmp_path, handles=["mail"], broker=server.url, durability="development")
        await anyio.to_thread.run_sync(server.stop)

        with broker_optional(shop.app):
            async with shop.app:
                await anyio.to_thread.run_sync(server.start)
                await shop.orders.publish(Order(number=1))

                assert await shop.groups() == {"mail", "billing"}
                await eventually(lambda: logged(caplog, "former broker", logging.ERROR))


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(("seconds", "pause"), [(0, 5), (8, 60)], ids=["down", "overloaded"])
async def test_a_failed_round_is_repeated_soon_unless_the_broker_was_slow(tmp_path, monkeypatch, seconds, pause):
    app = Service(tmp_path, handles=["mail"]).app
    attempts = []

    async def fail(topics):
        attempts.append(anyio.current_time())
        await anyio.sleep(seconds)
        raise BrokerUnavailable(app.backend.url, "no answer")

    async with app:
        monkeypatch.setattr(app.backend, "list_groups", fail)
        await anyio.sleep(100)

    assert attempts[1] - attempts[0] - seconds == pytest.approx(pause, rel=0.15)
