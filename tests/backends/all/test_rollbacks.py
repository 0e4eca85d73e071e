"""A release is rolled back after a rename, a removal, a migration and added partitions, on each broker."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from reliamq.spi import AddsPartitions
from tests.core.history.reconciling import Order, Service
from tests.integrations.cli.grouping import handled, reliamq
from tests.integrations.cli.rolling_back import Release, roll_back_a_removal, roll_back_a_rename
from tests.support.broker_app import Broker
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.usefixtures("_unhurried_history")]


@pytest.fixture
def release(broker: Broker, tmp_path: Path) -> Release:
    return lambda group: Service(tmp_path, broker=broker.url_with(partitions=2), durability="development").handle(group)


@pytest.mark.usefixtures("_short_extended_lease")
async def test_a_rename_is_rolled_back(release: Release, caplog: pytest.LogCaptureFixture) -> None:
    await roll_back_a_rename(release, caplog)


async def test_a_removal_is_rolled_back(release: Release, caplog: pytest.LogCaptureFixture) -> None:
    await roll_back_a_removal(release, caplog)


async def test_a_worker_on_the_broker_that_its_topic_has_left_is_not_ready(broker: Broker, tmp_path: Path) -> None:
    def release(**brokers: str) -> Service:
        return Service(tmp_path, durability="development", **brokers).handle("billing")

    async def has_moved() -> bool:
        return (await migrating.app.status()).migration.is_complete

    url = broker.url_with(partitions=2)
    migrating = release(previous_broker=url)
    async with migrating.running(migrating.app.run_worker):
        await eventually(has_moved, 180)
    await release().send(["1"])

    old = release(broker=url)
    result = await reliamq(old, "status --max-age 1h", code=1)
    assert re.search(r"orders +billing +\? +\?", result.stdout)
    assert re.findall(r'`broker = "(\w+)', result.stdout) == ["embedded"]
    assert "former broker" not in result.stdout
    async with old.running(old.app.run_worker):
        await eventually(lambda: "it is on another broker" in str(old.app.health().not_ready))

    await migrating.work()
    assert handled(migrating) == ["1"]


async def test_a_release_with_fewer_partitions_uses_all_of_them(broker: Broker, tmp_path: Path) -> None:
    def release(partitions: int) -> Service:
        topic = {"partitions": partitions}
        return Service(tmp_path, broker=broker.url_with(), durability="development", topic=topic).handle("billing")

    old = release(2)
    new = release(4)
    await old.start()
    await reliamq(new, "repartition orders --yes", code=0 if isinstance(new.app.backend, AddsPartitions) else 2)

    accounts = "abcdefghijkl"
    for step, service in enumerate([new, old, new, old]):
        async with service.app:
            for account in accounts:
                await service.orders.publish(Order(account=account), id=f"{account}{step}")

    await old.work()
    by_account = sorted(handled(old), key=lambda message_id: message_id[0])
    assert by_account == [f"{account}{step}" for account in accounts for step in range(4)]
    assert (await old.app.status()).findings == ()
