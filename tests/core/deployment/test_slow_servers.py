"""A process starts, works and stays ready on servers that are slow from the beginning."""

import asyncio
from collections import Counter
from dataclasses import replace
from datetime import timedelta

import anyio
import pytest

from reliamq import BrokerUnavailable, Reliamq, Settings, outbox
from reliamq.deployment.registry import service
from reliamq.deployment.registry.snapshot import read_snapshot
from reliamq.logkit.backend import LogBackend
from reliamq.logkit.metadata import LogMetadata
from reliamq.runtime.inactivity import note_reply
from reliamq.settings import RelaySettings
from tests.core.deployment.migration.system import CAPABILITIES, OLD, Deployment, Order
from tests.support.memory_log import MemoryBroker
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]

REQUEST_SECONDS = 16
"""Eight round trips of two seconds, as a read of the metadata takes on RabbitMQ."""
IDENTITY_SECONDS = 4


def create_app(policy=lambda *_: None, **settings):
    backend = replace(MemoryBroker().backend(policy), capabilities=CAPABILITIES)
    app = Reliamq(Settings(relay=RelaySettings(poll=timedelta(seconds=2)), **settings), backend=backend)
    return app, app.topic("orders", Order, groups=["billing"])


@pytest.fixture
def cancelled(monkeypatch):
    """Slow down the requests for the metadata and the identity, and count those that are given up."""
    cancelled = Counter()

    def slow_down(method, seconds):
        async def call(*arguments, **options):
            try:
                await asyncio.sleep(seconds)
            except asyncio.CancelledError:
                cancelled[method.__name__] += 1
                raise
            return await method(*arguments, **options)

        return call

    monkeypatch.setattr(LogMetadata, "read", slow_down(LogMetadata.read, REQUEST_SECONDS))
    monkeypatch.setattr(LogMetadata, "write", slow_down(LogMetadata.write, REQUEST_SECONDS))
    monkeypatch.setattr(LogBackend, "read_identity", slow_down(LogBackend.read_identity, IDENTITY_SECONDS))
    return cancelled


@pytest.mark.full
async def test_a_production_service_starts_and_gives_up_no_request(cancelled, tmp_path):
    app, orders = create_app(database=f"sqlite:///{tmp_path}/shop.db", profile="production")
    handled = []

    @app.handler(orders, group="billing", effects="repeatable")
    async def charge(order: Order) -> None:
        handled.append(order.number)

    async def place(number):
        async with app.transaction() as session:
            outbox.add(session, orders, Order(number=number, account=0))

    deployment = Deployment(app, has_worker=True, has_relay=True)
    try:
        await anyio.sleep(100)
        await place(0)
        await eventually(lambda: handled, 30)
        cancelled.clear()

        for number in range(1, 10):
            await place(number)
            await anyio.sleep(10)
            assert handled[-1] == number
            assert app.health().not_ready == ()
        assert cancelled == {}
    finally:
        await deployment.stop()


@pytest.mark.full
async def test_a_schedule_begins_to_run(cancelled, tmp_path):
    app, _ = create_app(database=f"sqlite:///{tmp_path}/shop.db")
    runs = []
    app.every("* * * * *", name="tick")(lambda: runs.append("tick"))

    deployment = Deployment(app, has_worker=True, has_relay=True)
    try:
        for _ in range(30):
            await anyio.sleep(0 if runs else 10)
        assert runs
    finally:
        await deployment.stop()


@pytest.mark.full
async def test_a_slow_check_for_a_wipe_does_not_make_one_batch_after_another_time_out(tmp_path, monkeypatch):
    append = MemoryBroker.append
    read_identity = LogBackend.read_identity
    delays = [10]  # the first batch ends in doubt
    sent = []

    async def append_slowly(broker, topic, records):
        sent.extend(records)
        await anyio.sleep(delays.pop() if delays else 4)
        return await append(broker, topic, records)

    async def read_slowly(backend):
        for _ in range(3):
            await anyio.sleep(2)
            note_reply()
        return await read_identity(backend)

    app, orders = create_app(database=f"sqlite:///{tmp_path}/shop.db")
    deployment = Deployment(app, has_worker=False, has_relay=True)
    try:
        await anyio.sleep(10)
        monkeypatch.setattr(MemoryBroker, "append", append_slowly)
        monkeypatch.setattr(LogBackend, "read_identity", read_slowly)
        for number in range(20):
            async with app.transaction() as session:
                outbox.add(session, orders, Order(number=number, account=0))
            await anyio.sleep(5)
    finally:
        await deployment.stop()

    assert len({record.body for record in sent}) >= 18
    assert len(sent) < 30


async def test_a_heartbeat_that_keeps_failing_is_retried_less_often():
    writes = []

    def policy(operation, arguments):
        if operation == "write" and "meta" in str(arguments):
            writes.append(arguments)
            raise BrokerUnavailable(OLD, "no replica has acknowledged the write")

    app, orders = create_app(policy)

    async with app:
        await orders.publish(Order(number=1, account=0))
        await anyio.sleep(60)

    assert 0 < len(writes) < 25


async def test_a_slow_database_is_identified_and_then_left_alone(tmp_path, monkeypatch):
    read_service = service.read_service
    reads = []

    async def read_slowly(databases, **options):
        reads.append(databases)
        await anyio.sleep(10)
        return await read_service(databases, **options)

    app, orders = create_app(database=f"sqlite:///{tmp_path}/shop.db")

    async with app:
        monkeypatch.setattr(service, "read_service", read_slowly)
        await orders.publish(Order(number=1, account=0))
        await anyio.sleep(25)
        reads.clear()
        await anyio.sleep(25)

        assert reads == []
        assert any(each.database_id for each in (await read_snapshot(app.backend)).live_registrations())
