"""A long outage of a dependency causes no dead letter and no reordered effect, on every broker.

Retry delays are 200 times shorter, and the outage lasts for as many failed calls as it would in real time.
`tests/core/outages/test_default_retries.py` checks the times.
"""

from __future__ import annotations

from collections import Counter, defaultdict

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq, Settings, Topic
from reliamq.runtime.backoff import with_jitter
from tests.support.broker_app import Broker, Order, running_worker
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full]
TOPICS = 30
ORDERS = range(3)
CALLS_IN_30_MINUTES = 130
"""Retries are 14.4 s apart on average."""
OUTAGE_TIMEOUT_SECONDS = 400


class Bank:
    """A dependency that is down until `is_down` is cleared."""

    def __init__(self) -> None:
        self.is_down = True
        self.failures = Counter[str]()
        self.charged = defaultdict[str, list[int]](list)

    def charge(self, order: Order) -> None:
        if self.is_down:
            self.failures[order.account] += 1
            raise ConnectionRefusedError("the bank is down")
        self.charged[order.account].append(order.number)

    async def wait_for_failures(self, calls: int) -> None:
        def is_reached() -> bool:
            return len(self.failures) == TOPICS and min(self.failures.values()) >= calls

        await eventually(is_reached, seconds=OUTAGE_TIMEOUT_SECONDS)


def create_shop(settings: Settings, prefix: str, bank: Bank) -> tuple[Reliamq, list[Topic[Order]]]:
    app = Reliamq(settings)
    topics = [app.topic(f"{prefix}-{index}", Order, key=lambda order: order.account) for index in range(TOPICS)]

    async def charge(order: Order, session: AsyncSession) -> None:
        bank.charge(order)

    for topic in topics:
        app.handler(topic, group="billing", effects="transaction")(charge)
    return app, topics


async def test_thirty_topics_stay_in_order_through_an_outage_with_a_deploy(
    broker: Broker, postgresql_url: str, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq.handlers.backoff.with_jitter", lambda seconds, by: with_jitter(seconds / 200, by))
    settings = Settings(
        profile="production",
        broker=broker.url,
        database=postgresql_url,
        durability=broker.durability,
        backends={broker.name: {**broker.options, "partitions": 1}},
    )
    bank = Bank()
    old, topics = create_shop(settings, topic, bank)
    new, _ = create_shop(settings, topic, bank)

    async with old, new, new.dead_letters() as dead_letters:
        for number in ORDERS:
            for orders in topics:
                await orders.publish(Order(number=number, account=orders.name))

        async with running_worker(old):
            await bank.wait_for_failures(20)
            assert not await dead_letters.list()
            await bank.wait_for_failures(CALLS_IN_30_MINUTES // 2)

        async with running_worker(new):
            await bank.wait_for_failures(CALLS_IN_30_MINUTES)
            bank.is_down = False
            await eventually(lambda: sum(map(len, bank.charged.values())) >= TOPICS * len(ORDERS))

        assert not await dead_letters.list()

    assert bank.charged == {orders.name: list(ORDERS) for orders in topics}
