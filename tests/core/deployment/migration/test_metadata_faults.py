"""An application that is not migrating keeps publishing if only the broker's metadata is unavailable."""

from dataclasses import replace

import anyio
import pytest

from reliamq import Reliamq, Settings
from reliamq.deployment.registry.entries import Role
from reliamq.deployment.registry.watcher import Watcher
from reliamq.runtime.tasks import background_tasks
from reliamq.spi import BrokerUnavailable, NotPermitted, Unconfirmed
from tests.core.deployment.migration.system import CAPABILITIES, OLD, Order
from tests.support.leases import shorten_extended_lease
from tests.support.memory_log import MemoryBroker

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


def create_app(policy):
    app = Reliamq(Settings(), backend=replace(MemoryBroker().backend(policy), capabilities=CAPABILITIES))
    return app, app.topic("orders", Order, groups=["billing"])


def is_about_metadata(arguments):
    return "meta" in str(arguments)


@pytest.mark.parametrize(
    "error", [NotPermitted(OLD, "read the metadata", "grant it"), BrokerUnavailable(OLD, "its queue has no leader")]
)
async def test_unreadable_metadata_causes_one_warning_and_no_outage(error, caplog):
    def policy(operation, arguments):
        if is_about_metadata(arguments):
            raise error

    app, orders = create_app(policy)

    async with app:
        for number in range(30):
            await orders.publish(Order(number=number, account=0))
            await anyio.sleep(5)

    (warning,) = [record.getMessage() for record in caplog.records if record.name == "reliamq.deployment"]
    assert "would not notice a broker migration" in warning


async def test_a_missing_permission_during_a_migration_causes_a_warning(caplog):
    def policy(operation, arguments):
        if is_about_metadata(arguments):
            raise NotPermitted(OLD, "read the metadata", "grant it")

    watcher = Watcher(MemoryBroker().backend(policy), Role.SOURCE)
    async with background_tasks(watcher.serve(), watcher.poll()):
        await anyio.sleep(20)

    (warning,) = caplog.messages
    assert "read the metadata" in warning


async def test_writes_that_keep_failing_on_a_responsive_broker_cause_a_warning(caplog):
    def policy(operation, arguments):
        if is_about_metadata(arguments) and operation == "write":
            raise BrokerUnavailable(OLD, "no replica has acknowledged the write")

    app, orders = create_app(policy)

    async with app:
        await orders.publish(Order(number=1, account=0))
        await anyio.sleep(20)

    (warning,) = [record.getMessage() for record in caplog.records if record.name == "reliamq.deployment"]
    assert "cannot write the metadata" in warning
    assert "no replica" in warning


async def test_an_overloaded_broker_is_not_mistaken_for_a_migration(monkeypatch):
    shorten_extended_lease(monkeypatch, 15)
    backend = MemoryBroker().backend(lambda *_: None)
    latency = 0

    def connect():
        log = backend.make_log()
        log.transmit = lambda: anyio.sleep(latency)
        return log

    app = Reliamq(Settings(), backend=replace(backend, capabilities=CAPABILITIES, make_log=connect))
    orders = app.topic("orders", Order, groups=["billing"])

    async with app:
        await orders.publish(Order(number=1, account=0))

        latency = 13
        with pytest.raises(Unconfirmed, match="too slow or unavailable"):
            await orders.publish(Order(number=2, account=0))
        latency = 0


async def test_publishing_does_not_read_the_metadata_for_each_message():
    requests = []
    app, orders = create_app(lambda operation, arguments: requests.append(is_about_metadata(arguments)))

    async with app:
        await orders.publish(Order(number=0, account=0))
        await anyio.sleep(0.5)
        requests.clear()

        for number in range(200):
            await orders.publish(Order(number=number, account=0))

    assert len(requests) >= 200
    assert not any(requests)
