"""A marked server refuses the processes of other environments, and never those of its own."""

from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import anyio
import pytest

from reliamq import BrokerUnavailable, ConfigurationError, Rejected, Settings, Tenant
from reliamq.app import broker_optional
from reliamq.deployment.environment.servers import read_marks
from reliamq.operations.audit import audit_all
from reliamq.operations.environments.marking import mark_servers, unmark_servers
from reliamq.spi import NotPermitted, Rejection
from reliamq_embedded.metadata import EmbeddedMetadata
from tests.support.environments import Shop, contents, refused
from tests.support.local_app import Order
from tests.support.services import Order as ServiceOrder, Service
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


@pytest.fixture
async def production(tmp_path, virtual_time) -> Shop:
    shop = Shop(tmp_path, "production")
    await mark_servers(shop.app)
    return shop


async def test_marked_servers_refuse_other_environments_before_any_change(production, tmp_path) -> None:
    async with production.app:
        await production.add(1)
    before = (contents(production.database), contents(production.broker))

    for environment in ("staging", None):
        for server in ("database", "broker"):
            stray = Shop(
                tmp_path, environment, group="trial", profile="production", **{server: vars(production)[server]}
            )
            for action in (stray.open, stray.app.declare):
                with refused(server):
                    await action()
            for run in (stray.app.run_worker, stray.app.run_relay):
                with refused(server):
                    await run(anyio.Event())

    assert (contents(production.database), contents(production.broker)) == before
    async with production.running():
        await eventually(lambda: production.handled == [1])


def use_as_second_broker(folder: Path, setting: str, url: str) -> Shop:
    if setting == "previous_broker":
        return Shop(folder, "staging", previous_broker=url)

    shop = Shop(folder, "staging", brokers={"events": url})
    shop.app.topic("events", Order, broker="events")
    return shop


@pytest.mark.full
@pytest.mark.parametrize("setting", ["previous_broker", "brokers"])
async def test_a_second_broker_is_checked(production, tmp_path, setting) -> None:
    before = contents(production.broker)
    with refused("broker"):
        await use_as_second_broker(tmp_path, setting, production.broker).open()
    assert contents(production.broker) == before


@pytest.mark.full
async def test_the_actions_of_a_closed_application_are_refused_but_reading_is_not(production, tmp_path) -> None:
    app = Shop(tmp_path, None, database=production.database, broker=production.broker).app
    before = contents(production.database)

    for action in (app.pause("billing", by="ada"), app.resume("billing", by="ada"), app.create_tables()):
        with refused():
            await action
    with refused():
        await app.outbox_store().__aenter__()
    async with app.dead_letters() as dead_letters:
        with refused():
            await dead_letters.drop(await dead_letters.list())

    assert (await app.status()).outbox.waiting == 0
    assert contents(production.database) == before


@pytest.mark.full
async def test_a_schedule_claims_nothing_on_a_marked_broker(production, tmp_path) -> None:
    staging = Shop(tmp_path, "staging", broker=production.broker)
    before = contents(production.broker)

    @staging.app.every("0 * * * *", effects="repeatable")
    async def cleanup() -> None: ...

    with refused("broker"):
        await staging.open()
    assert contents(production.broker) == before


@pytest.mark.full
async def test_each_tenant_has_a_mark(tmp_path) -> None:
    acme = Tenant("acme", database=f"sqlite:///{tmp_path}/acme.db")
    await mark_servers(Shop(tmp_path, "production", tenants=lambda: [acme]).app)
    before = contents(acme.database)

    listed = [acme]
    staging = Shop(tmp_path, "staging", tenants=lambda: listed)
    with refused("acme"):
        await staging.open()

    listed.clear()
    async with staging.running():
        listed.append(acme)
        await anyio.sleep(70)
        with refused("acme"):
            await staging.add(1, tenant="acme")

    assert contents(acme.database) == before


@pytest.mark.full
@pytest.mark.parametrize("server", ["database", "broker"])
@pytest.mark.parametrize("role", ["run_worker", "run_relay"])
async def test_a_running_process_stops_after_the_mark(tmp_path, server, role) -> None:
    production = Shop(tmp_path, "production")
    stray = Shop(tmp_path, None, **{server: vars(production)[server]})

    async def mark_later() -> None:
        await anyio.sleep(10)
        with pytest.raises(ConfigurationError, match="nothing was marked"):
            await mark_servers(production.app)
        await mark_servers(production.app, force=True)

    async with stray.app, anyio.create_task_group() as tasks:
        tasks.start_soon(mark_later)
        for seconds in (41, 1):  # a web server restarts it
            with anyio.fail_after(seconds), refused(server):
                await getattr(stray.app, role)(anyio.Event())
            assert not stray.app.health().ready


@pytest.mark.full
async def test_a_running_publisher_is_rejected_after_the_mark(tmp_path) -> None:
    production = Shop(tmp_path, "production")
    stray = Shop(tmp_path, "staging", broker=production.broker, database=None)

    async with stray.app:
        await stray.orders.publish(Order(number=1))
        await mark_servers(production.app, force=True)
        await anyio.sleep(15)
        with pytest.raises(Rejected, match="belongs to environment 'production'"):
            await stray.orders.publish(Order(number=2))


def make_unreachable(backend, monkeypatch) -> None:
    @asynccontextmanager
    async def fail(*_, **__):
        raise BrokerUnavailable(backend.url, "it is down")
        yield

    backend.capabilities = replace(backend.capabilities, networked=True)
    for method in ("storage", "metadata", "publisher"):
        monkeypatch.setattr(backend, method, fail)


@pytest.mark.full
async def test_a_web_process_starts_without_its_broker_and_checks_it_later(production, tmp_path, caplog) -> None:
    staging = Shop(tmp_path, "staging", broker=production.broker)
    before = contents(production.broker)

    with pytest.MonkeyPatch.context() as outage, broker_optional(staging.app):
        make_unreachable(staging.app.backend, outage)
        async with staging.running():
            await staging.add(1)
            outage.undo()
            await eventually(lambda: "belongs to environment 'production'" in caplog.text)
            await anyio.sleep(70)

    assert contents(production.broker) == before


async def test_the_backend_of_several_brokers_checks_one_that_was_down_at_startup(production, tmp_path) -> None:
    options = {"environment": "staging", "durability": "fsynced", "brokers": {"second": production.broker}}
    staging = Service(tmp_path, topic_options={"broker": "second"}, **options)
    backend = staging.app.backend
    before = contents(production.broker)

    with pytest.MonkeyPatch.context() as outage:
        make_unreachable(backend.backend_for("orders"), outage)
        async with staging.app:
            outage.undo()
            async with backend.publisher() as publisher:
                message = staging.orders.message(ServiceOrder(number=1))
                (outcome,) = await publisher.send([message], deadline=anyio.current_time() + 10)

    assert isinstance(outcome, Rejection)
    assert contents(production.broker) == before


async def test_a_job_keeps_a_lease_server_open_whose_metadata_has_a_task_group(tmp_path, monkeypatch, caplog) -> None:
    events = []

    class LeaseServer:
        @asynccontextmanager
        async def metadata(self):
            events.append("opened")
            try:
                async with anyio.create_task_group():
                    yield self
            finally:
                events.append("closed")

        async def read(self):
            return {}

    monkeypatch.setattr("reliamq.deployment.environment.servers.lease_server", lambda *_: LeaseServer())
    app = Service(tmp_path, environment="production", leases="parcel://leases").app

    async with app._maintenance.sharing_connections(), app._maintenance.databases() as databases:
        for _ in range(2):
            marks = await read_marks(app._features.context, databases)
            assert marks["lease server parcel://leases"] is None

    assert events == ["opened", "closed"]
    assert not caplog.records


@pytest.mark.full
@pytest.mark.parametrize("error", [NotPermitted("url", "Read", "grant it"), BrokerUnavailable("url", "an alarm")])
async def test_only_a_named_process_needs_a_readable_mark(production, tmp_path, monkeypatch, error) -> None:
    async def read(_) -> None:
        raise error

    await production.open()
    monkeypatch.setattr(EmbeddedMetadata, "read", read)

    await Shop(tmp_path, None).open()
    with pytest.raises(type(error)):
        await Shop(tmp_path, "staging", broker=production.broker).open()
    if isinstance(error, BrokerUnavailable):
        await production.open()


@pytest.mark.full
async def test_the_setting_and_the_mark_are_rolled_out_under_traffic(tmp_path) -> None:
    new = Shop(tmp_path, "production")
    old = Shop(tmp_path, None, broker=new.broker, database=new.database)

    async with new.running():
        async with old.running():
            await anyio.sleep(10)
            with pytest.raises(ConfigurationError, match="with no environment, and would be stopped"):
                await mark_servers(new.app)

        await anyio.sleep(21)
        await mark_servers(new.app)
        async with Shop(tmp_path, "production").running():
            await anyio.sleep(40)

        await new.add(1)
        await eventually(lambda: new.handled == [1])


@pytest.mark.full
async def test_a_mark_outlasts_registrations_and_a_change_of_address(production, tmp_path) -> None:
    await production.process(1)
    await anyio.sleep(30 * 86_400)
    (tmp_path / "alias").symlink_to(tmp_path)

    moved = Shop(tmp_path / "alias", "production")
    await moved.process(2)
    assert await moved.findings() == []


@pytest.mark.full
@pytest.mark.parametrize("change", ["wipe", "migration"])
async def test_a_new_broker_is_accepted_and_reported_until_it_is_marked(production, tmp_path, change) -> None:
    await production.process(1)
    if change == "wipe":
        for file in tmp_path.glob("production-broker.db*"):
            file.unlink()
        shop = Shop(tmp_path, "production")
    else:
        shop = Shop(tmp_path, "production", broker=f"embedded:///{tmp_path}/new.db", previous_broker=production.broker)

    await shop.process(2)
    (finding,) = await shop.findings()
    assert "`reliamq environment mark MODULE:APP`" in finding.fix
    assert finding in await audit_all(shop.app)

    assert await mark_servers(shop.app) == [finding.subject]
    assert await shop.findings() == []


@pytest.mark.full
async def test_only_its_own_environment_removes_a_mark(production, tmp_path) -> None:
    staging = Shop(tmp_path, "staging", broker=production.broker)
    with refused("broker"):
        await mark_servers(staging.app, force=True)
    assert await unmark_servers(staging.app) == []

    assert len(await unmark_servers(production.app)) == 2
    assert len(await mark_servers(staging.app)) == 2


@pytest.mark.parametrize("name", ["", "Production", "a b", "x" * 64])
def test_an_invalid_name_is_rejected(name) -> None:
    with pytest.raises(ConfigurationError, match="lower-case letters"):
        Settings(environment=name)
