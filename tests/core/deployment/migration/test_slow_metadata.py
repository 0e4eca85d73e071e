"""Publishers do not wait for the metadata while no change is planned. The change waits for them instead."""

import asyncio
import time
from dataclasses import replace

import anyio
import pytest

from reliamq import Reliamq, Settings
from reliamq.deployment.migration.repartition import resize_topic
from reliamq.deployment.registry.entries import Phase, Registration, Role, Route
from reliamq.deployment.registry.sessions import open_session
from reliamq.deployment.registry.snapshot import read_snapshot
from reliamq.logkit.metadata import LogMetadata
from reliamq.runtime.tasks import background_tasks
from reliamq.spi import Rejected
from tests.core.deployment.migration.system import CAPABILITIES, NEW, OLD, Order
from tests.support.leases import SHORTENED_SECONDS
from tests.support.memory_log import MemoryBroker
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


class Shop:
    """A publisher whose metadata requests take `metadata_seconds`. Other clients of its broker are not delayed."""

    def __init__(self, monkeypatch):
        self.metadata_seconds = 0
        self.broker = MemoryBroker()
        self._logs = []

        backend = self.backend()

        def connect():
            self._logs.append(backend.make_log())
            return self._logs[-1]

        self.app = Reliamq(Settings(), backend=replace(backend, make_log=connect))
        self._orders = self.app.topic("orders", Order, groups=["billing"])

        @self.app.handler(self._orders, group="billing", effects="repeatable")
        async def charge(order: Order) -> None:
            pass

        for name in ("read", "write"):
            monkeypatch.setattr(LogMetadata, name, self._delayed(getattr(LogMetadata, name)))

    def _delayed(self, method):
        async def call(metadata, *arguments, **options):
            started = time.monotonic()
            while metadata._log in self._logs and time.monotonic() < started + self.metadata_seconds:
                await anyio.sleep(0.1)
            return await method(metadata, *arguments, **options)

        return call

    def backend(self):
        return replace(self.broker.backend(), capabilities=CAPABILITIES)

    async def publish(self):
        """Publish an order, and return how long that took in virtual time."""
        started = time.monotonic()
        await self._orders.publish(Order(number=0, account=0))
        return time.monotonic() - started

    async def route(self):
        return (await read_snapshot(self.backend())).route_of("orders") or Route()

    async def store(self, name, entry):
        async with open_session(self.backend(), polls=False) as session:
            stored = (await session.watchers[0].refresh()).entries.get(name)
            assert await session.watchers[0].write(name, entry, 0 if stored is None else stored.revision)


@pytest.fixture
async def shop(virtual_time, monkeypatch):
    shop = Shop(monkeypatch)
    async with shop.app:
        await shop.publish()
        await anyio.sleep(2)
        yield shop
        shop.metadata_seconds = 0


@pytest.mark.parametrize(("metadata_seconds", "messages"), [(16, 300), (30, 300), (1000, 100)])
async def test_publishing_goes_on_while_the_metadata_is_slow(shop, metadata_seconds, messages):
    shop.metadata_seconds = metadata_seconds
    waits = []

    for _ in range(messages):
        waits.append(await shop.publish())
        await anyio.sleep(1)

    assert max(waits) < 1.5
    assert sum(waits) < messages / 10


async def test_a_repartitioning_outlasts_a_publisher_with_slow_metadata(shop):
    """M3"""
    async with background_tasks(shop.app.run_worker(anyio.Event())):
        await anyio.sleep(5)

    shop.metadata_seconds = 55
    lines = []
    command = asyncio.create_task(resize_topic(shop.backend(), "orders", 16, 0, lines.append))

    await anyio.sleep(100)
    assert (await shop.route()).phase == Phase.OPEN
    assert "any publisher that cannot reach the metadata" in lines[-1]

    assert await command
    with pytest.raises(Rejected):
        await shop.publish()


@pytest.mark.parametrize(
    "other",
    [
        Registration("billing", "", Role.ONLY, "", ("orders",), ()),
        Registration("billing", "", Role.SOURCE, "new", ("orders",), (), takeovers=()),
    ],
    ids=["version 0.4", "migrating"],
)
async def test_the_lease_is_not_extended_beside_a_process_that_may_change_the_route_sooner(shop, other):
    """M1 M3"""
    await shop.store(Registration.name_for(other.key), other)
    await anyio.sleep(6)
    shop.metadata_seconds = 1000
    await anyio.sleep(15)

    with pytest.raises(Rejected):
        await shop.publish()


async def test_an_old_process_on_other_topics_does_not_matter(shop):
    other = Registration("billing", "", Role.ONLY, "", ("receipts",), ())
    await shop.store(Registration.name_for(other.key), other)
    await anyio.sleep(6)
    shop.metadata_seconds = 1000
    await anyio.sleep(30)

    assert await shop.publish() < 1.5


async def test_a_publisher_that_has_missed_the_hold_of_an_old_command_checks_before_it_sends(shop):
    """M3"""
    shop.metadata_seconds = 1000
    await anyio.sleep(20)
    await shop.store(Route.name_for("orders"), Route(Phase.HOLDING))
    shop.metadata_seconds = 0

    with pytest.raises(Rejected, match="is held"):
        await shop.publish()


async def route_on(system):
    return (await read_snapshot(system.backend(OLD))).route_of("orders") or Route()


async def announce_as_version_0_4(system):
    async with open_session(system.backend(OLD), polls=False) as session:
        entry = (await session.watchers[0].refresh()).routes.get("orders")
        await session.watchers[0].write_route("orders", Route(Phase.ANNOUNCED), 0 if entry is None else entry.revision)


async def test_a_worker_cancels_the_change_of_an_old_command_before_its_hold(system, caplog):
    """M3"""
    await anyio.sleep(10)

    await announce_as_version_0_4(system)
    await anyio.sleep(10)

    assert (await route_on(system)).phase == Phase.OPEN
    assert "an older version of reliamq" in caplog.text


@pytest.mark.full
async def test_an_old_coordinator_may_proceed_once_no_lease_is_extended(system):
    await system.stop("billing")  # its group keeps the topic on the old broker
    await system.deploy("shop", NEW, OLD)
    await anyio.sleep(SHORTENED_SECONDS + 15)

    await announce_as_version_0_4(system)
    await anyio.sleep(20)

    assert (await route_on(system)).phase == Phase.ANNOUNCED


@pytest.mark.full
async def test_the_status_says_that_a_migration_waits_for_leases(system):
    for service in ("shop", "billing"):
        await system.deploy(service, NEW, OLD)

    async def names_the_wait():
        await anyio.sleep(4)
        return "any publisher that cannot reach the metadata" in "\n".join((await system.migration()).lines())

    await eventually(names_the_wait)


@pytest.mark.full
async def test_the_plan_of_a_killed_command_is_forgotten(system, monkeypatch):
    monkeypatch.setattr("reliamq.deployment.migration.barrier.MAX_PLANNED_SECONDS", 30)
    command = asyncio.create_task(resize_topic(system.backend(OLD), "orders", 16, 0, lambda line: None))
    await anyio.sleep(10)
    command.cancel()
    assert await route_on(system) != Route()

    async def is_forgotten():
        await anyio.sleep(10)
        return await route_on(system) == Route()

    await eventually(is_forgotten, 400)
