"""CloudEvents that other programs write to a topic of reliamq's, on Redis, where a plain command can write them."""

from __future__ import annotations

from pathlib import Path

import anyio
import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import DeadLetter, Delivery
from reliamq_redis.catalog.names import stream_of
from tests.support.broker_app import Order, make_app, running_worker
from tests.support.brokers import on_redis
from tests.support.servers.redis import RedisServers
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("redis")]

BODY = '{"number": 1, "account": "ada"}'


async def test_events_of_two_sources_with_one_id_both_take_effect_and_a_repetition_does_not(
    redis: RedisServers, tmp_path: Path, topic: str
) -> None:
    """I1, and the dead letter of what cannot be read names the cause."""
    app = make_app(on_redis(redis), tmp_path, partitions=1)
    orders, seen = app.topic(topic, Order), list[str]()

    @app.handler(orders, group="g", effects="transaction")
    async def take(order: Order, session: AsyncSession) -> None:
        seen.append(order.account)

    async with app, running_worker(app):
        with redis.client(redis.primary) as client:
            for source in ("/shop", "/branch", "/shop"):
                event = {"specversion": "1.0", "id": "1", "type": "Order", "source": source, "data": BODY}
                client.xadd(stream_of(topic, 0), event)
            client.xadd(stream_of(topic, 0), {"id": "2", "type": "Order", "data": BODY})
        await eventually(lambda: len(seen) >= 2)
        async with app.dead_letters() as desk:
            while not (letters := await desk.list(topic=topic)):
                await anyio.sleep(0.05)

    assert len(seen) == 2
    assert "it has no CloudEvents attribute 'source'" in letters[0].reason


async def test_events_with_empty_ids_are_no_repetitions_of_one_another(
    redis: RedisServers, tmp_path: Path, topic: str
) -> None:
    """I1 C5: each is a dead letter of its own."""
    app = make_app(on_redis(redis), tmp_path, partitions=1)
    orders = app.topic(topic, Order)

    @app.handler(orders, group="g", effects="transaction")
    async def take(order: Order, session: AsyncSession) -> None: ...

    async with app, running_worker(app), app.dead_letters() as desk:
        event = {"id": "", "type": "Order", "source": "/shop", "time": "2026-01-02T03:04:05Z", "data": BODY}
        with redis.client(redis.primary) as client:
            for _ in range(2):
                client.xadd(stream_of(topic, 0), event)
        with anyio.fail_after(30):
            while len(await desk.list(topic=topic)) < 2:
                await anyio.sleep(0.05)


async def test_an_event_keeps_its_identity_as_a_dead_letter_and_when_it_is_replayed(
    redis: RedisServers, tmp_path: Path, topic: str
) -> None:
    """I1 C5"""
    app = make_app(on_redis(redis), tmp_path, partitions=1)
    orders, seen = app.topic(topic, Order), list[str]()

    @app.handler(orders, group="g", effects="transaction")
    async def take(order: Order, session: AsyncSession, delivery: Delivery) -> None:
        seen.append(delivery.message.id)
        if len(seen) == 1:
            raise DeadLetter("not yet")

    async with app, running_worker(app), app.dead_letters() as desk:
        with redis.client(redis.primary) as client:
            client.xadd(stream_of(topic, 0), {"id": "1", "type": "Order", "source": "/shop", "data": BODY})
        await eventually(lambda: len(seen) == 1)
        # The server is shared, so dead letters of other topics may have the same id
        while not (letters := [letter for letter in await desk.show("/shop 1") if letter.message.topic == topic]):
            await anyio.sleep(0.05)
        assert await desk.replay(letters) == 1
        await eventually(lambda: len(seen) == 2)

    assert seen == ["/shop 1", "/shop 1"]
