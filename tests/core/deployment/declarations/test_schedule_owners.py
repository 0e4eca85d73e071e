"""Services on one broker that have a schedule of the same name."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import anyio
import pytest

from reliamq import ConfigurationError, Reliamq, Settings, Tenant
from reliamq.spi import BrokerUnavailable, NotPermitted
from tests.core.deployment.declarations.support import Cleaner, Order, Version, events
from tests.support.docs import python, reliamq
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

NewApp = Callable[..., Reliamq]
FIRST = ["schedule.cleanup"]
SECOND = ["schedule.cleanup.of.billing"]
PROGRAM = """
import anyio
from reliamq import Reliamq, Settings

shop = Reliamq(Settings(broker="embedded:///broker.db", database="sqlite:///shop.db"))
billing = Reliamq(Settings(broker="embedded:///broker.db", database="sqlite:///billing.db"))
for app in (shop, billing):
    app.every("@daily", name="cleanup")(lambda: None)

async def main():
    async with shop, billing:
        pass

if __name__ == "__main__":
    anyio.run(main)
"""


@pytest.fixture
def service(new_app: NewApp, tmp_path: Path) -> NewApp:
    def create(database: str, **settings: Any) -> Reliamq:
        return new_app(database=f"sqlite:///{tmp_path}/{database}.db", relay={"poll": 1}, **settings)

    return create


async def forget_owners(app: Reliamq) -> None:
    """Leave the metadata as version 0.3 does."""
    async with app.backend.metadata() as metadata:
        for name in await metadata.read():
            if name.startswith("schedule/"):
                await metadata.delete(name)


async def test_each_service_runs_its_own_function_once_for_each_time(service: NewApp) -> None:
    shop = Cleaner(service("shop"))
    billing = Cleaner(service("billing"))

    async with shop.working(), billing.working():
        await shop.wait_for_runs()
        await billing.wait_for_runs()

    assert list(shop.app.topics) == FIRST
    assert [group.topic for group in (await Cleaner(service("billing")).app.status()).groups or ()] == SECOND


@pytest.mark.full
async def test_services_that_start_at_the_same_moment_get_different_topics(service: NewApp) -> None:
    cleaners = [Cleaner(service(name, source=f"https://example.com/{name}")) for name in ("shop", "billing", "mail")]

    async def work(cleaner: Cleaner) -> None:
        async with cleaner.working():
            await cleaner.wait_for_runs()

    async with anyio.create_task_group() as tasks:
        for cleaner in cleaners:
            tasks.start_soon(work, cleaner)

    assert len({name for cleaner in cleaners for name in cleaner.app.topics}) == 3


@pytest.mark.full
async def test_the_topics_stay_without_the_records_of_their_owners(service: NewApp) -> None:
    shop = Cleaner(service("shop"))
    async with shop.working():
        await shop.wait_for_runs()

    billing_runs: list[int] = []
    for source in ("billing", "renamed"):
        await forget_owners(shop.app)
        await anyio.sleep(30)
        shop = Cleaner(service("shop"), shop.runs)
        billing = Cleaner(service("billing", source=source), billing_runs)

        async with billing.working(), shop.working():
            await shop.wait_for_runs()
            await billing.wait_for_runs()

        assert (list(shop.app.topics), list(billing.app.topics)) == (FIRST, SECOND)


@pytest.mark.full
@pytest.mark.parametrize(("source", "module"), [("store", "jobs"), ("shop", "tasks")])
async def test_renaming_the_service_or_the_function_and_rolling_back_keeps_every_run(
    service: NewApp, source: str, module: str
) -> None:
    old = Cleaner(service("shop"))
    new = Cleaner(service("shop", source=source), old.runs, module=module)

    async with old.working():
        await old.wait_for_runs()
        async with new.working():
            await new.wait_for_runs()
            assert "the number of functions" in [finding.setting for finding in (await new.app.status()).findings]
    async with old.working():
        await old.wait_for_runs()

    assert list(old.app.topics) == list(new.app.topics) == FIRST


@pytest.mark.full
async def test_a_service_with_a_new_database_keeps_its_topic(service: NewApp) -> None:
    for database in ("old", "new"):
        shop = Cleaner(service(database, source="shop"))
        async with shop.working():
            await anyio.sleep(25)
            shop.runs.clear()
            await shop.wait_for_runs()

        assert list(shop.app.topics) == FIRST


@pytest.mark.full
async def test_a_second_service_with_the_same_name_is_refused_until_it_has_its_own(service: NewApp) -> None:
    shop = Cleaner(service("shop", source="app"))

    async with shop.working():
        await shop.wait_for_runs()
        async with Cleaner(service("billing", source="app")).app as refused:
            with pytest.raises(ConfigurationError, match="source = ") as error:
                await refused.run_worker(anyio.Event())

        (source,) = re.findall('`source = "(.*)"`', str(error.value))
        billing = Cleaner(service("billing", source=source))
        async with billing.working():
            await billing.wait_for_runs()
            await shop.wait_for_runs()


@pytest.mark.full
async def test_another_services_function_in_the_same_database_is_refused(service: NewApp) -> None:
    shop = Cleaner(service("shop"))

    async with shop.working():
        await shop.wait_for_runs()
        async with Cleaner(service("shop", source="billing"), module="billing").app as refused:
            with pytest.raises(ConfigurationError, match='`name="cleanup-billing"`'):
                await refused.run_worker(anyio.Event())
        await shop.wait_for_runs()


@pytest.mark.full
async def test_services_with_only_tenants_are_told_apart_by_their_source(new_app: NewApp, tmp_path: Path) -> None:
    def create(name: str) -> Cleaner:
        tenants = [Tenant("acme", database=f"sqlite:///{tmp_path}/{name}.db")]
        settings = Settings(source=name)
        return Cleaner(Reliamq(settings, backend=new_app().backend, tenants=lambda: tenants))

    shop = create("shop")
    billing = create("billing")

    async with shop.working(), billing.working():
        await shop.wait_for_runs()
        await billing.wait_for_runs()


@pytest.mark.full
def test_commands_use_the_topic_of_their_own_service(tmp_path: Path) -> None:
    (tmp_path / "services.py").write_text(PROGRAM)
    python(tmp_path, "services.py")

    assert SECOND[0] in reliamq(tmp_path, "groups", "list", "--app", "services:billing").stdout
    assert SECOND[0] not in reliamq(tmp_path, "groups", "list", "--app", "services:shop").stdout


@pytest.mark.full
async def test_workers_are_not_ready_while_two_functions_keep_sharing_a_schedule(
    service: NewApp, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq.deployment.declarations.handled_types.DEPLOY_SECONDS", 30.0)
    shop = Cleaner(service("shop"))
    billing = Cleaner(service("shop"), module="billing")

    async with shop.working():
        async with billing.working():
            await anyio.sleep(15)
            assert billing.app.health().ready

            await anyio.sleep(30)
            assert all("name=" in str(each.app.health().not_ready) for each in (shop, billing))

        await anyio.sleep(45)
        assert shop.app.health().ready


class MetadataFault:
    """Fails the requests for the broker's metadata while it has an error."""

    def __init__(self, error: Exception | None, operation: str | None = None) -> None:
        self.error = error
        self._operation = operation

    def __call__(self, operation: str, arguments: object) -> None:
        if self.error is not None and "meta" in str(arguments) and self._operation in (None, operation):
            raise self.error


@pytest.mark.parametrize("operation", ["write", pytest.param(None, marks=pytest.mark.full)])
async def test_only_the_schedule_waits_until_its_owner_can_be_checked(service: NewApp, operation: str | None) -> None:
    fault = MetadataFault(BrokerUnavailable("memory://", "no leader"), operation)
    shop = Cleaner(service("shop", faults=fault))
    orders = Version(shop.app, Order, handled := [])

    async with shop.working():
        await orders.publish(events(Order, 1))
        await eventually(lambda: handled)
        await anyio.sleep(10)
        assert shop.runs == []
        assert "another service" in str(shop.app.health().not_ready)

        fault.error = None
        await shop.wait_for_runs()
        await eventually(lambda: orders.is_ready)


@pytest.mark.full
async def test_an_unchecked_service_leaves_the_owners_runs_alone_and_asks_for_a_restart(service: NewApp) -> None:
    fault = MetadataFault(BrokerUnavailable("memory://", "no leader"))
    shop = Cleaner(service("shop"))
    billing = Cleaner(service("billing", faults=fault), module="billing")

    async with shop.working():
        await shop.wait_for_runs()
        async with billing.working():
            await shop.wait_for_runs(10)
            fault.error = None
            await shop.wait_for_runs(10)

            assert billing.runs == []
            assert not billing.app.health().live
            assert not [finding for finding in (await shop.app.status()).findings if "billing" in str(finding)]

        restarted = Cleaner(service("billing"), module="billing")
        async with restarted.working():
            await restarted.wait_for_runs()
            await shop.wait_for_runs()
        assert list(restarted.app.topics) == SECOND


@pytest.mark.parametrize("operation", [None, "write"])
async def test_schedules_run_without_permissions_for_the_metadata(service: NewApp, operation: str | None) -> None:
    fault = MetadataFault(NotPermitted("memory://", "use the metadata", "grant it"), operation)
    shop = Cleaner(service("shop", faults=fault))

    async with shop.working():
        await shop.wait_for_runs()
