"""Each kind of broker can be one of several."""

from __future__ import annotations

from pathlib import Path

import pytest

from reliamq import DeadLetter, Rejected
from tests.core.brokers.conftest import Shop, order, serving
from tests.support.broker_app import Broker, Order
from tests.support.brokers import ON, broker, topic
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.waiting import eventually

__all__ = ["broker", "topic"]
pytestmark = [pytest.mark.anyio, pytest.mark.soak]


@pytest.mark.parametrize("kind", ON)
async def test_an_application_starts_and_stops_without_it(tmp_path: Path, kind: str) -> None:
    shop = Shop(tmp_path, f"{kind}://{CLOSED_ADDRESS}" + "/broker" * (kind == "postgresql"), start_deadline=0)
    async with serving(shop.app):
        with pytest.raises(Rejected, match="broker 'legacy'"):
            await shop.far.publish(order(0))
        await shop.add(range(3), "far", "near")
        await eventually(lambda: shop.handled["near"] == [0, 1, 2])

    assert list((await shop.app.status()).away) == ["legacy"]


async def test_it_carries_its_topic_and_keeps_its_dead_letters(tmp_path: Path, broker: Broker, topic: str) -> None:
    url = f"{broker.url}{'&' if '?' in broker.url else '?'}partitions=1{broker.query}"
    shop, seen = Shop(tmp_path, url, far=topic, far_durability=None), list[int]()

    @shop.app.handler(shop.far, group="picky", effects="repeatable")
    async def handle(one: Order) -> None:
        seen.append(one.number)
        if seen == [0]:
            raise DeadLetter("not yet")

    async with serving(shop.app):
        await shop.add(range(1), topic, "near")
        await shop.until_dead(topic)
        async with shop.app.dead_letters() as desk:
            await desk.replay(await desk.list())
        await eventually(lambda: seen == [0, 0] and shop.handled == {"near": [0], topic: [0]})
        assert await shop.dead() == []
