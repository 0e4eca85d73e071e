"""C14 on each broker: message types without a handler block nothing, and a schema change can be rolled out."""

from __future__ import annotations

import runpy
from pathlib import Path
from typing import Any

import anyio
import pytest
from pydantic import BaseModel

from reliamq import Delivery, Reliamq, Topic
from tests.support.broker_app import Broker, Order, make_app, running_worker
from tests.support.docs import titled
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


class Noise(BaseModel):
    account: str


async def flood(app: Reliamq, topic: Topic[Any], count: int, accounts: int) -> None:
    async with anyio.create_task_group() as tasks:
        for number in range(count):
            tasks.start_soon(app.publish, topic.message(Noise(account=f"account {number % accounts}")))


async def handle_orders_after_noise(app: Reliamq, orders: Topic[Any], count: int) -> None:
    """Handle five orders that are published after `count` messages of another type."""
    seen: list[int] = []

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order) -> None:
        seen.append(order.number)

    async with app:
        await flood(app, Topic(orders.name, Noise, key=lambda event: event.account), count, 50)
        for number in range(5):
            await orders.publish(Order(number=number, account="account 1"))
        async with running_worker(app):
            await eventually(lambda: len(seen) == 5, 120)
    assert seen == [0, 1, 2, 3, 4]


@pytest.mark.soak
async def test_thousands_of_messages_without_a_handler_do_not_block_others(
    broker: Broker, tmp_path: Path, topic: str
) -> None:
    app = make_app(broker, tmp_path, partitions=1)

    await handle_orders_after_noise(app, app.topic(topic, Order, Noise, key=lambda event: event.account), 5000)

    assert [group.unfinished for group in (await app.status()).groups or ()] == [0]
    async with app.dead_letters() as queue:
        assert await queue.list(topic=topic) == []


@pytest.mark.soak
async def test_more_unknown_messages_than_fit_the_window_are_postponed_for_the_new_version(
    broker: Broker, tmp_path: Path, topic: str
) -> None:
    old = make_app(broker, tmp_path, partitions=1)
    new = make_app(broker, tmp_path, partitions=1)
    handled = set[str]()
    await handle_orders_after_noise(
        old, old.topic(topic, Order, key=lambda event: event.account, unknown="give way"), 1500
    )

    @new.handler(new.topic(topic, Order, Noise, key=lambda event: event.account), group="g", effects="repeatable")
    async def handle(noise: Noise, delivery: Delivery) -> None:
        assert delivery.attempt == 1
        handled.add(delivery.message.id)

    async with new, running_worker(new):
        await eventually(lambda: len(handled) == 1500, 200)


async def roll_out(url: str, folder: Path, topic: str, monkeypatch: pytest.MonkeyPatch, capsys: Any) -> None:
    """Run the two programs of the manual: the old worker alone, both, and the new one alone."""
    monkeypatch.setenv("RELIAMQ_BROKER", url)
    for name in ("before.py", "after.py"):
        (folder / name).write_text(titled("guides/schema-evolution.md", name).replace('"orders"', repr(topic)))
    old, new = (runpy.run_path(str(folder / name)) for name in ("before.py", "after.py"))
    printed: list[str] = []

    def has_printed(count: int) -> bool:
        printed.extend(capsys.readouterr().out.splitlines())
        return len(printed) >= count

    async def publish(order: int, version: dict[str, Any]) -> None:
        if version is old:
            changes = [old["OrderChanged"](order=order, paid=paid) for paid in (True, False)]
            events = [old["OrderPlaced"](order=order), *changes]
        else:
            events = [new["Purchase"](order=order, currency="CHF"), new["OrderPaid"](order=order)]
            events.append(new["OrderShipped"](order=order))
        for event in events:
            await version["orders"].publish(event)

    async with old["app"], new["app"], anyio.create_task_group() as tasks:
        async with running_worker(old["app"]):
            await publish(1, new)  # its last two messages wait for a new worker
            await publish(2, old)
            await eventually(lambda: has_printed(4))
            tasks.start_soon(new["app"].run_worker, stop := anyio.Event())
            for order in range(3, 9):
                await publish(order, old if order % 2 else new)
            await eventually(lambda: has_printed(4 + 3 * 3 + 3))
        await publish(9, old)
        await eventually(lambda: has_printed(27))
        stop.set()
        async with new["app"].dead_letters() as queue:
            assert await queue.list(topic=topic) == []

    expected = [f"{action} {order}" for order in range(1, 10) for action in ("placed", "paid", "shipped")]
    assert sorted(printed, key=lambda line: line.split()[1]) == expected


@pytest.mark.full
async def test_the_documented_schema_change_is_rolled_out_without_a_dead_letter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """C3: a class is renamed, a required field is added, and a type is split."""
    await roll_out(f"embedded:///{tmp_path}/broker.db", tmp_path, "orders", monkeypatch, capsys)


@pytest.mark.soak
async def test_the_documented_schema_change_is_rolled_out_on_each_broker(
    broker: Broker, tmp_path: Path, topic: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    await roll_out(broker.url_with(partitions=2), tmp_path, topic, monkeypatch, capsys)
