"""Subscriptions share a worker's connections, threads and memory, and waiting for them has no side effects."""

import asyncio
from collections import defaultdict
from contextlib import nullcontext
from datetime import timedelta

import anyio
import pytest

from reliamq import Backoff, Batch, Delivery, Reliamq, Settings
from reliamq.app.limiters import Limiters
from reliamq.runtime import read_ahead
from reliamq.runtime.fair_limiter import FairLimiter
from reliamq.telemetry.health import ComponentHealth
from reliamq.telemetry.registry import metrics_registry
from tests.support.local_app import Order, working
from tests.support.memory_log import MemoryBroker
from tests.support.outbox import running
from tests.support.tiers import full
from tests.support.virtual_time import ThreadEvent
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]

with_and_without_batches = pytest.mark.parametrize("batch", [None, Batch()], ids=["single", "batch"])


class Pool:
    """A guard with the connections of a database server, for which virtual time could not wait."""

    def __init__(self, size):
        self._connections = asyncio.Semaphore(size)

    async def apply(self, identity, effect):
        async with self._connections:
            await effect(None)
        return True


class Service:
    """An application whose handlers sleep, and record when they start."""

    def __init__(self, broker, folder=None, **options):
        settings = Settings(database=folder and f"sqlite:///{folder}/database.db")
        self.app = Reliamq(settings, backend=broker.backend(partitions=2), **options)
        self.started = defaultdict(list)
        self.attempts = set()

    def add(self, name, seconds, effects="transaction", **options):
        topic = self.app.topic(name, Order)

        @self.app.handler(topic, group=name, effects=effects, retry=Backoff(attempts=1), **options)
        async def handle(order: Order, delivery: Delivery) -> None:
            self.started[name].append(anyio.current_time())
            self.attempts.add(delivery.attempt)
            await anyio.sleep(seconds)

        return topic


async def publish(topic, count, account=""):
    await asyncio.gather(*(topic.publish(Order(number=number, account=account)) for number in range(count)))


@pytest.fixture
def limiter(monkeypatch):
    """The only connection of the first worker that asks, so that a test can hold it without locking SQLite."""
    limiter = FairLimiter(1, 2)
    by_worker = defaultdict(iter([limiter, None]).__next__)
    monkeypatch.setattr(Limiters, "connections", lambda self, url: by_worker[self])
    return limiter


@pytest.mark.parametrize("interval", [0.2, *full(0, 3)])
async def test_a_fast_topic_waits_for_no_handler_of_five_saturated_topics(interval, monkeypatch):
    limiter = FairLimiter(Settings().database_pool_size, 6)
    monkeypatch.setattr(Limiters, "_find", lambda self, resource: limiter)
    service = Service(MemoryBroker(), transactions=lambda: nullcontext(Pool(limiter.capacity)))
    slow = [service.add(f"slow-{number}", 2) for number in range(5)]
    fast = service.add("fast", 0.01)
    published = []

    async def saturate():
        for topic in slow:
            await publish(topic, 100)
            await anyio.sleep(interval)

    async with working(service.app), anyio.create_task_group() as tasks:
        await anyio.sleep(5)
        tasks.start_soon(saturate)
        for _ in range(60):
            await anyio.sleep(0.3)
            published.append(anyio.current_time())
            await publish(fast, 1)
        await anyio.sleep(0.2)
        assert limiter.in_use == 14

    assert service.started["fast"] == pytest.approx(published, abs=0.1)
    assert all(4 <= len(service.started[topic.name]) < 100 for topic in slow)


@pytest.mark.parametrize("kind", ["repeatable", *full("lease", "call")])
async def test_blocked_threads_leave_one_for_another_topic(kind, tmp_path, monkeypatch):
    for module in ("limiters", "guards"):
        monkeypatch.setattr(f"reliamq.app.{module}.THREADS", 4)
    app = Service(MemoryBroker(), tmp_path).app
    release = ThreadEvent()
    started = []

    def block(order: Order) -> None:
        started.append(order.account)
        release.wait()

    async def store(order: Order) -> None: ...

    topics = [app.topic(name, Order) for name in ("busy", "other")]
    for topic in topics:
        if kind == "call":
            app.handler(topic, group="g", effects="transaction", call=block)(store)
        else:
            app.handler(topic, group="g", effects=kind)(block)

    async with working(app):
        for topic in topics:
            await publish(topic, 5, topic.name)
            await anyio.sleep(4)
        while_blocked = started.copy()
        release.set()
        await eventually(lambda: len(started) == 10)

    assert while_blocked == ["busy", "busy", "busy", "other"]


@pytest.mark.full
async def test_a_long_wait_is_measured_and_is_no_attempt_timeout_or_stall(limiter, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(metrics_registry, "enabled", True)
    service = Service(MemoryBroker(), tmp_path)
    topic = service.add("kept-waiting", 0.9, timeout=timedelta(seconds=1))
    slot = limiter.try_acquire("test")

    async with working(service.app):
        await publish(topic, 1)
        await eventually(lambda: limiter.waiting)
        await anyio.sleep(100)
        assert service.app.health().ready

        limiter.release(slot)
        await anyio.sleep(2)
        async with service.app.dead_letters() as queue:
            assert await queue.list() == []

    assert service.attempts == {1}
    assert "timed out" not in caplog.text
    series = metrics_registry.read().items()
    waits = [values[0] for (name, labels), values in series if name == "reliamq.slot.wait" and topic.name in labels[0]]
    assert waits == [pytest.approx(100, abs=3)]


async def test_a_wait_is_no_activity_that_needs_a_checkpoint():
    health = ComponentHealth("orders")
    health.has_work()
    active_at = health.active_at

    for _ in range(100):
        await anyio.sleep(1)
        health.has_work()
        health.discount(1)

    assert not health.is_stalled
    assert health.active_at == active_at


@with_and_without_batches
async def test_a_wait_does_not_delay_a_shutdown(batch, limiter, tmp_path, caplog):
    service = Service(MemoryBroker(), tmp_path)
    topic = service.add("orders", 0, batch=batch)
    limiter.try_acquire("test")

    async with service.app:
        await publish(topic, 20)
        async with running(service.app.run_worker):
            await eventually(lambda: limiter.waiting)
            stopped_at = anyio.current_time()
        assert anyio.current_time() - stopped_at < 0.1
        assert not service.started

        async with running(service.app.run_worker):
            await eventually(lambda: len(service.started["orders"]) == 20, 5)

    assert service.attempts == {1}
    assert "interrupted" not in caplog.text


@with_and_without_batches
async def test_a_wait_does_not_delay_a_revocation(batch, limiter, tmp_path):
    broker = MemoryBroker()
    blocked, joining = Service(broker, tmp_path), Service(broker, tmp_path)
    topic = blocked.add("orders", 0, batch=batch)
    joining.add("orders", 0)
    slot = limiter.try_acquire("test")

    async with working(blocked.app):
        await publish(topic, 16)
        await eventually(lambda: limiter.waiting)
        async with working(joining.app):
            await eventually(lambda: joining.started, 10)
            limiter.release(slot)
            await anyio.sleep(5)

    assert len(blocked.started["orders"] + joining.started["orders"]) == 16
    assert blocked.attempts | joining.attempts == {1}


async def test_the_result_of_an_external_call_still_gets_its_connection_during_a_shutdown(limiter, tmp_path):
    app = Service(MemoryBroker(), tmp_path).app
    topic = app.topic("orders", Order)
    slots = []
    stored = []

    async def call() -> None:
        slots.append(limiter.try_acquire("test"))

    @app.handler(topic, group="g", effects="transaction", call=call)
    async def store(order: Order) -> None:
        stored.append(order.number)

    async with working(app) as stop:
        await publish(topic, 1)
        await eventually(lambda: limiter.waiting)
        stop()
        await anyio.sleep(5)
        limiter.release(*slots)

    assert stored == [0]


async def test_backlogs_share_the_budget_for_deliveries_and_all_progress(monkeypatch):
    monkeypatch.setattr(read_ahead, "DELIVERY_BYTES", 200_000)
    service = Service(MemoryBroker())
    topics = [service.add(f"topic-{number}", 1, "repeatable") for number in range(10)]

    async with working(service.app):
        for topic in topics:
            await publish(topic, 16, "x" * 10_000)
        await eventually(lambda: all(len(service.started[topic.name]) == 16 for topic in topics))

    starts = [start for times in service.started.values() for start in times]
    assert max(sum(0 <= other - start < 1 for other in starts) for start in starts) <= 40
