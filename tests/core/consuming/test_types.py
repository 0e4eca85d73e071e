"""Message types without a handler, unknown types, and old versions of a type."""

from __future__ import annotations

import logging
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, ConfigurationError, Delivery, Reliamq, Topic, message
from reliamq.consuming import unknown
from reliamq.spi import Undecodable
from tests.core.consuming.conftest import (
    default_settings,
    wait_for_dead_letters,
)
from tests.support.local_app import Cancelled, Order, working
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


class Refund(BaseModel):
    number: int
    account: str = "ada"


def by_account(model: Any) -> str:
    return getattr(model, "account", "ada")


def record_orders(app: Reliamq, topic: Topic[Any], seen: list[int]) -> None:
    @app.handler(topic, group="g", effects="repeatable")
    async def handle(order: Order) -> None:
        seen.append(order.number)


NEWER = Topic("orders", Order, Refund, key=by_account)


async def test_a_group_skips_types_without_a_handler_and_logs_them_at_startup(
    app: Reliamq, caplog: pytest.LogCaptureFixture
) -> None:
    """C14"""
    caplog.set_level(logging.INFO, "reliamq")
    orders = app.topic("orders", Order, Cancelled, key=by_account)
    seen = list[int]()
    record_orders(app, orders, seen)

    async with working(app), app.dead_letters() as queue:
        await orders.publish(Cancelled(number=1))
        await orders.publish(Order(number=2))
        await eventually(lambda: seen == [2])
        assert await queue.list() == []

    assert [group.unfinished for group in (await app.status()).groups or ()] == [0]
    assert "group 'g' has no handler for ['Cancelled'], and skips them" in caplog.text
    warnings = [record.message for record in caplog.records if record.levelno >= logging.WARNING]
    assert [warning for warning in warnings if "development" not in warning] == []


async def test_an_unknown_type_waits_with_its_key_until_a_new_version_handles_it(
    broker: str, caplog: pytest.LogCaptureFixture
) -> None:
    """C14 C3: other keys continue, and the new version has all its attempts."""
    old = Reliamq(default_settings(broker))
    new = Reliamq(default_settings(broker))
    seen = list[int]()
    record_orders(old, old.topic("orders", Order, key=by_account), seen)
    record_orders(new, orders := new.topic("orders", Order, Refund, key=by_account), seen)

    @new.handler(orders, group="g", effects="repeatable")
    async def refund(refund: Refund, delivery: Delivery) -> None:
        seen.append(refund.number * delivery.attempt)

    async with new, anyio.create_task_group() as tasks:
        async with working(old):
            for model in (Refund(number=1), Order(number=2), Order(number=3, account="bob")):
                await orders.publish(model)
            await eventually(lambda: seen == [3])
            await anyio.sleep(20)
        tasks.start_soon(new.run_worker, stop := anyio.Event())
        await eventually(lambda: len(seen) == 3)
        stop.set()

    assert seen == [3, 1, 2]
    assert caplog.text.count("does not know type 'Refund'") == 1


@pytest.mark.full
async def test_an_unknown_type_becomes_dead_letters_after_one_wait_for_all_its_messages(app: Reliamq) -> None:
    """C14 C5"""
    seen: list[int] = []
    record_orders(app, orders := app.topic("orders", Order, key=by_account), seen)

    async with working(app):
        for number in range(40):
            await app.publish(NEWER.message(Refund(number=number)))
        await orders.publish(Order(number=40))
        await anyio.sleep(app.settings.worker.unknown_patience.total_seconds() - 1)
        assert seen == []

        await eventually(lambda: seen == [40])
        records = await wait_for_dead_letters(app)

    assert records[0].message.type == "Refund"
    assert "the topic does not know type 'Refund', and no newer worker came" in records[0].reason


@pytest.mark.parametrize(("choice", "lag"), [("give way", 1), ("pass", 0)])
async def test_a_topic_can_keep_an_unknown_type_from_blocking_its_key(app: Reliamq, choice: Any, lag: int) -> None:
    """C14"""
    orders = app.topic("orders", Order, key=by_account, unknown=choice)
    seen = list[int]()
    record_orders(app, orders, seen)

    async with working(app):
        await app.publish(NEWER.message(Refund(number=1)))
        await orders.publish(Order(number=2))
        await eventually(lambda: seen == [2])

    assert [(group.unfinished, group.dead_letters) for group in (await app.status()).groups or ()] == [(lag, 0)]


def test_many_different_unknown_types_use_bounded_memory_and_still_time_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """C10 C14"""
    clock = [0.0]
    fake_clock = type("FakeClock", (), {"monotonic": staticmethod(lambda: clock[0])})
    monkeypatch.setattr(unknown.logger, "disabled", True)
    types = unknown.UnknownTypes(timedelta(minutes=1), fake_clock, keep_order=True)
    delivery = NEWER.message(Order(number=1))

    def waiting() -> int:
        return sum(types.wait(Delivery(delivery, "g", "", 1), f"type {n}") is not None for n in range(3000))

    assert waiting() == 3000
    clock[0] = 61
    assert waiting() == 0
    clock[0] = 3600
    assert waiting() == 3000
    assert len(types._timers) == unknown.MAX_TYPES + 1


# --- versions ---------------------------------------------------------------------------------------------------------


@message(type="order-placed")
class Placed(BaseModel):
    number: int
    currency: str


@message(type="order-placed")
class PlacedSummary(BaseModel):
    number: int


async def test_each_group_reads_a_type_with_its_own_class(app: Reliamq) -> None:
    orders = app.topic("orders", Placed, PlacedSummary)
    seen = list[BaseModel]()

    @app.handler(orders, group="whole", effects="repeatable")
    async def whole(order: Placed) -> None:
        seen.append(order)

    @app.handler(orders, group="brief", effects="repeatable")
    async def brief(order: PlacedSummary) -> None:
        seen.append(order)

    async with working(app):
        await orders.publish(Placed(number=1, currency="EUR"))
        await eventually(lambda: len(seen) == 2)

    assert sorted(seen, key=repr) == [Placed(number=1, currency="EUR"), PlacedSummary(number=1)]


def test_a_type_that_a_class_only_inherits_is_refused_beside_its_parent() -> None:
    class Urgent(Placed): ...

    for models in ((Placed, Urgent), (Urgent, Placed)):
        with pytest.raises(ConfigurationError, match="two models named 'order-placed'; give each its own"):
            Topic("orders", *models)


@pytest.mark.full
async def test_a_message_that_was_applied_under_its_old_type_is_not_applied_again_after_an_upcast(
    broker: str, tmp_path: Path
) -> None:
    """I1: a worker died before its acknowledgement, and the new version gets the message again."""
    old = Reliamq(default_settings(broker, tmp_path))
    new = Reliamq(default_settings(f"embedded:///{tmp_path}/again.db", tmp_path))
    before = old.topic("orders", Order, key=by_account)
    after = new.topic("orders", Refund, key=by_account)
    seen = []
    after.upcast("Order")(lambda body: (Refund, body))

    @old.handler(before, group="g", effects="transaction")
    async def order(order: Order, session: AsyncSession) -> None:
        seen.append(order)

    @new.handler(after, group="g", effects="transaction")
    async def refund(refund: Refund, session: AsyncSession) -> None:
        seen.append(refund)

    first = before.message(Order(number=1))
    second = before.message(Order(number=2))
    async with working(old):
        await old.publish(first)
        await eventually(lambda: len(seen) == 1)
    async with working(new):
        await new.publish(first)
        await new.publish(second)
        await eventually(lambda: len(seen) == 2)

    assert seen == [Order(number=1), Refund(number=2)]


async def test_an_upcast_message_uses_the_policy_of_its_new_handler_and_is_dead_lettered_unchanged(
    app: Reliamq,
) -> None:
    """C5"""
    orders = app.topic("orders", Refund)
    orders.upcast("Order")(lambda body: ("Refund", body | {"number": 7}))

    @app.handler(orders, group="g", effects="repeatable", retry=Backoff(attempts=1))
    async def refuse(refund: Refund) -> None:
        raise ValueError(refund.number)

    async with working(app):
        await app.publish(sent := NEWER.message(Order(number=1)))
        (record,) = await wait_for_dead_letters(app)

    assert (record.message.type, record.message.body, record.reason) == ("Order", sent.body, "ValueError: 7")
    assert record.handler.endswith("refuse")


def test_upcasts_are_chained_and_none_runs_twice() -> None:
    orders = Topic("orders", Placed)
    orders.upcast("Order")(lambda body: (Placed, body))
    orders.upcast(Placed)(lambda body: {"currency": "EUR", "number": body["number"] + 10**30})

    assert orders.decode(NEWER.message(Order(number=1))) == Placed(number=1 + 10**30, currency="EUR")


@pytest.mark.parametrize(
    ("upcast", "body", "expected"),
    [
        (lambda body: body["missing"], b"{}", "the upcast of type 'Order' failed: KeyError: 'missing'"),
        (lambda body: None, b"{}", "it must return a dict, or a type and a dict, not None"),
        (lambda body: {"number": object()}, b"{}", "the upcast of type 'Order' failed"),
        (lambda body: ("Gone", body), b"{}", "type 'Gone' is not one of"),
        (lambda body: body, b"[1]", "its body is not a JSON object"),
        (lambda body: body, b"{", "its body is not JSON"),
    ],
)
def test_a_failed_upcast_reports_the_reason(upcast: Any, body: bytes, expected: str) -> None:
    """C11"""
    orders = Topic("orders", Order)
    orders.upcast(Order)(upcast)

    with pytest.raises(Undecodable, match=expected):
        orders.decode(replace(orders.message(Order(number=1)), body=body))


def test_an_invalid_version_declaration_names_the_mistake() -> None:
    orders = Topic("orders", Order)
    orders.upcast(Order)(dict)

    with pytest.raises(ConfigurationError, match="the upcast of type 'Order' is registered twice"):
        orders.upcast("Order")(dict)
    with pytest.raises(ConfigurationError, match="the type of an upcast must be 1 to 255 printable"):
        orders.upcast(lambda body: body)  # the decorator without its argument
    with pytest.raises(ConfigurationError, match="message: type must be"):
        message(type="")
    with pytest.raises(ConfigurationError, match="the target of @message must be a pydantic model"):
        message(type="a")(dict)
    with pytest.raises(ConfigurationError, match="topic 'orders': unknown must be one of"):
        Topic("orders", Order, unknown="drop")
