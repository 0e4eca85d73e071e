"""The saga of the guide works as written."""

import sys
from dataclasses import replace
from types import ModuleType
from typing import Any

import pytest
from sqlalchemy import text

from reliamq import IdempotencyKey, Saga
from reliamq.testing import run
from tests.support.docs import titled, untitled

PAGE = "guides/sagas.md"


@pytest.fixture
def guide(monkeypatch: pytest.MonkeyPatch) -> Any:
    module = ModuleType("checkout_saga")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(titled(PAGE, "checkout_saga.py"), vars(module))  # noqa: S102  # our own manual
    return module


@pytest.mark.full
@pytest.mark.anyio
async def test_a_payment_after_the_timeout_is_refunded(guide: Any) -> None:
    async with run(guide.app) as stage:
        for order in ("punctual", "late"):
            await stage.publish(guide.orders, guide.OrderPlaced(order=order, cents=500))
        await stage.publish(guide.payments, guide.Paid(order="punctual", charge="a"))
        await stage.advance(minutes=15)
        await stage.publish(guide.payments, guide.Paid(order="late", charge="b"))
        await stage.settled()

        assert stage.published(guide.commands)[2:] == [guide.Refund(charge="b")]
        assert (await guide.checkout.load("punctual")).state.charge == "a"
        assert stage.dead_letters == []


@pytest.mark.full
@pytest.mark.anyio
async def test_a_start_that_is_repeated_after_a_restore_charges_with_the_same_key(guide: Any) -> None:
    keys = []

    @guide.app.handler(guide.commands, group="payments", effects="repeatable")
    async def charge_card(charge: guide.Charge, key: IdempotencyKey) -> None:
        keys.append(key)

    async with run(guide.app) as stage:
        placed = guide.orders.message(guide.OrderPlaced(order="4711", cents=500))
        for message in (placed, replace(placed, only_group="saga.checkout")):  # as a repair sends it
            await guide.app.publish(message)
            await stage.settled()

            async with guide.app.transaction() as session:
                for table in ("saga", "saga_step", "processed", "outbox_later"):
                    await session.execute(text(f"DELETE FROM reliamq_{table}"))

        assert (len(keys), len(set(keys)), stage.retried, stage.dead_letters) == (2, 1, [], [])


def test_the_upcast_converts_euros(guide: Any) -> None:
    names: dict[str, Any] = {"Saga": Saga, "Checkout": guide.Checkout, "Any": Any}
    exec(untitled(PAGE, "python", "checkout = Saga"), names)  # noqa: S102  # our own manual

    assert names["to_cents"]({"euros": 5}) == {"cents": 500}
