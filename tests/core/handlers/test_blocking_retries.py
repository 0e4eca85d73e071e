"""The policy decides whether a retry is blocking, and the random part of its delay does not."""

from __future__ import annotations

from datetime import timedelta

import pytest

from reliamq import Backoff, Reliamq, Settings
from reliamq.testing import run
from tests.support.local_app import Order

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


class FiveMinutes(Backoff):
    def delay(self, failures: int) -> timedelta:
        return timedelta(minutes=5)


@pytest.mark.parametrize("draw", [min, max])
@pytest.mark.parametrize(
    ("policy", "blocking"),
    [
        (Backoff(), 6),
        (Backoff(jitter=0), 5),
        (Backoff(jitter=1), 6),
        (Backoff(first=timedelta(seconds=35)), 0),
        (Backoff(jitter=1, keep_order_up_to=timedelta(0)), 0),
        (Backoff(keep_order_up_to=timedelta.max), 7),
        (Backoff(on={ValueError: Backoff(first=timedelta(seconds=8))}), 3),
        (FiveMinutes(), 0),
    ],
)
async def test_the_same_retries_are_blocking_with_the_least_and_the_most_jitter(
    policy: Backoff, blocking: int, draw: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq.runtime.backoff.random.uniform", draw)
    app = Reliamq(Settings())
    orders = app.topic("orders", Order, key=lambda order: order.account)

    @app.handler(orders, group="billing", effects="repeatable", retry=policy)
    async def charge(order: Order) -> None:
        raise ValueError

    async with run(app) as stage:
        await stage.publish(orders, Order(number=1))
        await stage.advance()

        assert [retry.keep_order for retry in stage.retried] == [True] * blocking + [False] * (7 - blocking)
        assert all(retry.delay <= policy.keep_order_up_to for retry in stage.retried[:blocking])
