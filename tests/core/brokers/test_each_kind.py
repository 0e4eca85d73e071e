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
async def test_an_application_starts_and_stops_while_one_broker_is_down(tmp_path: Path, kind: str) -> None:
    shop = Shop(tmp_path, f"{kind}://{CLOSED_ADDRESS}" + "/broker" * (kind == "postgresql"), start_deadline=0)
    async with serving(shop.app):
        with pytest.raises(Rejected, match="broker 'legacy'"):
            await shop.remote.publish(order(0))
        await shop.add(range(3), "remote", "local")
        await eventually(lambda: shop.handled["local"] == [0, 1, 2])

    assert list((await shop.app.status()).away) == ["legacy"]


async def test_a_second_broker_carries_its_topic_and_stores_its_dead_letters(
    tmp_path: Path, broker: Broker, topic: str
) -> None:
    url = broker.url_with(partitions=1)
    shop = Shop(tmp_path, url, remote=topic, remote_durability=None)
    seen = list[int]()

    @shop.app.handler(shop.remote, group="failing", effects="repeatable")
    async def handle(order: Order) -> None:
        seen.append(order.number)
        if seen == [0]:
            raise DeadLetter("not yet")

    async with serving(shop.app):
        await shop.add(range(1), topic, "local")
        await shop.wait_for_dead_letters(topic)
        async with shop.app.dead_letters() as queue:
            await queue.replay(await queue.list())
        await eventually(lambda: seen == [0, 0] and shop.handled == {"local": [0], topic: [0]})
        assert await shop.dead_letter_topics() == []
