"""The asynchronous step before decoding: outages, batches, upcasts, the bound on downloads, and topic resources."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest

from reliamq import Backoff, Batch, Delivery, Reliamq, Settings, Topic
from reliamq.consuming import time_limit
from reliamq.operations.audit import audit_all
from reliamq.runtime.clock import Clock
from reliamq.settings import WorkerSettings
from reliamq.spi import ConfigurationError, EffectBusy, Message, Undecodable
from reliamq.testing import run
from reliamq.topics.transforms import Transform
from tests.support.local_app import Cancelled, Order, working
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]
ONCE = Backoff(attempts=1)


class Store(Transform):
    """A claim check that keeps every body in memory, and declares a size for it."""

    has_downloads = True

    def __init__(self, size: int = 1) -> None:
        self.size = size
        self.bodies: dict[str, bytes] = {}
        self.is_down = False
        self.downloads = 0
        self.events: list[str] = []

    def _attach_claim_check(self, topic: Topic[Any]) -> None:
        topic.codec.add_transform(self)
        topic.codec.add_resource(self._open)

    @asynccontextmanager
    async def _open(self, settings: Settings, clock: Clock) -> AsyncIterator[None]:
        self.events.append("open")
        yield
        self.events.append("close")

    def wrap(self, message: Message) -> Message:
        self.bodies[message.id] = message.body
        return replace(message, body=message.id.encode())

    def download_size(self, message: Message) -> int:
        return self.size

    async def unwrap(self, message: Message) -> Message:
        await anyio.lowlevel.checkpoint()
        if self.is_down:
            raise EffectBusy(timedelta(seconds=5), f"cannot read {message.id}")
        if message.body.decode() not in self.bodies:
            raise Undecodable("", message.id, "its body has expired")

        self.downloads += 1
        return replace(message, body=self.bodies[message.body.decode()])


def app_with_budget(folder: Path) -> Reliamq:
    return Reliamq(Settings(broker=f"embedded:///{folder}/broker.db", worker=WorkerSettings(prefetch_bytes=100_000)))


@pytest.mark.full
@pytest.mark.parametrize("size", [1, 5])
async def test_an_outage_keeps_the_order_counts_no_attempt_and_is_logged_once(
    size: int, caplog: pytest.LogCaptureFixture
) -> None:
    app = Reliamq(Settings())
    store = Store()
    orders = app.topic("orders", Order, key=lambda order: order.account, claim_check=store)
    handled: list[tuple[int, int]] = []

    @app.handler(orders, group="billing", effects="repeatable", retry=ONCE, batch=Batch(size=size))
    async def bill(batch: list[Order], deliveries: list[Delivery]) -> None:
        handled.extend((order.number, delivery.attempt) for order, delivery in zip(batch, deliveries, strict=True))

    async with run(app) as stage:
        store.is_down = True
        for number in range(5):
            await stage.publish(orders, Order(number=number))
        await stage.advance(minutes=1)
        assert handled == []

        store.is_down = False
        await stage.advance()
        assert handled == [(number, 1) for number in range(5)]
        assert (stage.dead_letters, stage.retried) == ([], [])

    warnings = [record.getMessage() for record in caplog.records if record.name == "reliamq.consuming"]
    assert len(warnings) == 1
    assert "cannot be read now" in warnings[0]


async def test_an_unreadable_message_leaves_its_batch_and_its_dead_letter_keeps_the_stored_body() -> None:
    app = Reliamq(Settings())
    store = Store()
    orders = app.topic("orders", Order, claim_check=store, sensitive=True)
    handled: list[int] = []

    @app.handler(orders, group="billing", effects="repeatable", batch=Batch(size=3))
    async def bill(batch: list[Order]) -> None:
        handled.extend(order.number for order in batch)

    async with run(app) as stage:
        for number in range(3):
            await orders.publish(Order(number=number), id=f"order-{number}")
        del store.bodies["order-1"]
        await stage.settled()

        (record,) = stage.dead_letters
        assert sorted(handled) == [0, 2]
        assert (record.message.body, record.attempts) == (b"order-1", 1)
        assert "its body has expired" in record.reason
        with pytest.raises(Undecodable, match="expired"):
            stage.published(orders)


async def test_an_upcast_chooses_the_handler_and_its_retry_policy_from_the_unwrapped_body() -> None:
    app = Reliamq(Settings())
    orders = app.topic("orders", Order, Cancelled, key=lambda model: "same", claim_check=Store())
    orders.upcast(Order)(lambda body: (Cancelled, body) if body["number"] < 0 else body)
    billed: list[int] = []

    @app.handler(orders, group="billing", effects="repeatable", batch=Batch(size=3), retry=ONCE)
    async def bill(batch: list[Order]) -> None:
        billed.extend(order.number for order in batch)

    @app.handler(orders, group="billing", effects="repeatable", retry=Backoff(attempts=2))
    async def refund(cancelled: Cancelled) -> None:
        raise ValueError("no")

    async with run(app) as stage:
        for number in (1, -2, 3):
            await stage.publish(orders, Order(number=number))
        await stage.advance()

        (record,) = stage.dead_letters
        assert billed == [1, 3]
        assert (record.attempts, record.handler.rpartition(".")[2]) == (2, "refund")


@pytest.mark.parametrize(("body_size", "batch_size", "most"), [(40_000, 1, 2), (500_000, 1, 1), (30_000, 10, 3)])
async def test_a_consumer_downloads_no_more_than_prefetch_bytes_at_a_time(
    tmp_path: Path, body_size: int, batch_size: int, most: int
) -> None:
    app = app_with_budget(tmp_path)
    store = Store(body_size)
    orders = app.topic("orders", Order, claim_check=store)
    handled: list[Order] = []
    in_memory: list[int] = []

    batching = Batch(size=batch_size, within=timedelta(minutes=1))  # so that only the limit closes a batch

    @app.handler(orders, group="billing", effects="repeatable", concurrency=8, batch=batching)
    async def bill(batch: list[Order]) -> None:
        await eventually(lambda: store.downloads >= most)
        await anyio.sleep(0.005)
        in_memory.append(store.downloads - len(handled))
        handled.extend(batch)

    async with app:
        for number in range(13):  # the last one closes the fourth batch
            await orders.publish(Order(number=number))
    async with working(app):
        await eventually(lambda: len(handled) >= 12, seconds=30)

    assert max(in_memory) == most
    assert store.downloads == len(handled)


async def test_waiting_for_room_has_no_time_limit_and_ends_when_the_worker_stops(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    app = app_with_budget(tmp_path)
    store = Store(100_000)
    orders = app.topic("orders", Order, claim_check=store)
    attempts: list[int] = []
    may_finish = anyio.Event()

    @app.handler(orders, group="billing", effects="repeatable", retry=ONCE, timeout=timedelta(hours=1))
    async def bill(order: Order, delivery: Delivery) -> None:
        attempts.append(delivery.attempt)
        await may_finish.wait()

    async with app:
        for number in range(3):
            await orders.publish(Order(number=number))

    async with working(app) as stop:
        await eventually(lambda: bool(attempts))
        caplog.clear()
        await anyio.sleep(time_limit.OVERHEAD_SECONDS + 1)
        assert "timed out" not in caplog.text

        stop()
        await anyio.wait_all_tasks_blocked()
        may_finish.set()
    assert attempts == [1]

    async with working(app):
        await eventually(lambda: len(attempts) >= 3)
    assert set(attempts) == {1}


async def test_resources_are_opened_once_for_overlapping_users(tmp_path: Path) -> None:
    app = app_with_budget(tmp_path)
    store = Store()
    orders = app.topic("orders", Order, claim_check=store)

    async with app, orders.codec.opened():
        assert store.events == ["open"]
    async with orders.codec.opened():
        assert store.events == ["open", "close", "open"]
    assert store.events[-1] == "close"


@pytest.mark.parametrize("option", ["serializer", "encryption", "claim_check"])
def test_a_wrong_option_is_refused_without_showing_its_value(option: str) -> None:
    options: dict[str, Any] = {option: "my secret key"}
    with pytest.raises(ConfigurationError, match=rf"{option} must be a .*, not str$"):
        Topic("orders", Order, **options)


async def test_another_transform_with_downloads_needs_no_object_store(tmp_path: Path) -> None:
    app = app_with_budget(tmp_path)
    app.topic("orders", Order, claim_check=Store())

    async with app:
        assert {finding.subject for finding in await audit_all(app)} == {"recovery"}
