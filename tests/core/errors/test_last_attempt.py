"""`Delivery.is_last_attempt`."""

from __future__ import annotations

from dataclasses import fields

import pytest

from reliamq import Backoff, Batch, Delivery, Reliamq
from reliamq.testing import run
from tests.core.errors.intercepted import intercepted_app
from tests.support.local_app import Order, settings, working
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


@pytest.mark.full
@pytest.mark.parametrize(
    ("retry", "expected"),
    [
        (Backoff(attempts=1), [True]),
        (Backoff(attempts=3), [False, False, True]),
        (Backoff(attempts=3, never=(KeyError,)), [False]),
        (Backoff(attempts=3, on={KeyError: Backoff(attempts=2)}), [False, False]),
        (Backoff(attempts=2, on={KeyError: Backoff(attempts=3)}), [False, True, True]),
    ],
)
async def test_is_last_attempt_follows_the_retry_policy(retry, expected):
    app = Reliamq()
    orders = app.topic("orders", Order)
    seen = []

    @app.handler(orders, group="g", effects="repeatable", retry=retry)
    async def charge(order: Order, delivery: Delivery) -> None:
        seen.append(delivery.is_last_attempt)
        raise KeyError

    async with run(app) as stage:
        await stage.publish(orders, Order(number=1))
        await stage.advance()

    assert (seen, len(stage.dead_letters)) == (expected, 1)


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_crashes_count_and_a_batch_is_never_the_last_attempt(tmp_path):
    app = intercepted_app(settings(f"embedded:///{tmp_path}/broker.db", tmp_path, lease=60))
    orders = app.topic("orders", Order)
    bulk = app.topic("bulk", Order)
    after_crash = []
    batches = []

    @app.handler(orders, group="g", effects="repeatable", retry=Backoff(attempts=2))
    async def charge(order: Order, delivery: Delivery) -> None:
        after_crash.append(delivery.is_last_attempt)

    @app.handler(bulk, group="g", effects="repeatable", retry=Backoff(attempts=1), batch=Batch(size=2))
    async def export(batch: list[Order], deliveries: list[Delivery]) -> None:
        batches.append([delivery.is_last_attempt for delivery in deliveries])
        raise KeyError

    async with app:
        await orders.publish(Order(number=1), headers={"crashes": "1"})
        for number in range(2):
            await bulk.publish(Order(number=number))

    async with working(app):
        await eventually(lambda: bool(after_crash) and len(batches) == 3)

    assert (after_crash, batches) == ([True], [[False, False], [True], [True]])


def test_is_last_attempt_can_be_set_and_released_constructor_calls_keep_their_meaning():
    assert (Delivery().is_last_attempt, Delivery(is_last_attempt=True).is_last_attempt) == (False, True)

    # The pipeline copies a delivery by position, too
    released = ["message", "group", "position", "receipt", "failures", "crashes", "redelivered"]
    assert [field.name for field in fields(Delivery)] == [*released, "is_last_attempt"]
