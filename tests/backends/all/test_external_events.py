"""CloudEvents that an external system writes to a managed topic. On Redis, a plain command can do that."""

from __future__ import annotations

from pathlib import Path

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import DeadLetter, Delivery
from reliamq_redis.catalog.names import stream_of
from tests.backends.all.test_external_topics import letters
from tests.support.broker_app import Order, make_app, running_worker
from tests.support.brokers import on_redis
from tests.support.servers.redis import RedisServers
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("redis")]

BODY = '{"number": 1, "account": "ada"}'


@pytest.mark.full
async def test_events_are_deduplicated_by_source_and_id(redis: RedisServers, tmp_path: Path, topic: str) -> None:
    """I1, and the dead letter of an undecodable event names the cause."""
    app = make_app(on_redis(redis).with_long_timeouts(), tmp_path, partitions=1)
    orders = app.topic(topic, Order)
    seen = list[str]()

    @app.handler(orders, group="g", effects="transaction")
    async def handle(order: Order, session: AsyncSession) -> None:
        seen.append(order.account)

    async with app, running_worker(app):
        with redis.client(redis.primary) as client:
            for source in ("/shop", "/branch", "/shop"):
                event = {"specversion": "1.0", "id": "1", "type": "Order", "source": source, "data": BODY}
                client.xadd(stream_of(topic, 0), event)
            client.xadd(stream_of(topic, 0), {"id": "2", "type": "Order", "data": BODY})
        await eventually(lambda: len(seen) >= 2)
        (record,) = await letters(app, topic, 1)

    assert len(seen) == 2
    assert "it has no CloudEvents attribute 'source'" in record.reason


@pytest.mark.full
async def test_events_with_empty_ids_are_not_duplicates_of_each_other(
    redis: RedisServers, tmp_path: Path, topic: str
) -> None:
    """I1 C5: each becomes a separate dead letter."""
    app = make_app(on_redis(redis).with_long_timeouts(), tmp_path, partitions=1)
    orders = app.topic(topic, Order)

    @app.handler(orders, group="g", effects="transaction")
    async def handle(order: Order, session: AsyncSession) -> None: ...

    async with app, running_worker(app):
        event = {"id": "", "type": "Order", "source": "/shop", "time": "2026-01-02T03:04:05Z", "data": BODY}
        with redis.client(redis.primary) as client:
            for _ in range(2):
                client.xadd(stream_of(topic, 0), event)
        await letters(app, topic, 2)


@pytest.mark.full
async def test_an_event_keeps_its_identity_as_a_dead_letter_and_when_it_is_replayed(
    redis: RedisServers, tmp_path: Path, topic: str
) -> None:
    """I1 C5"""
    app = make_app(on_redis(redis).with_long_timeouts(), tmp_path, partitions=1)
    orders = app.topic(topic, Order)
    seen = list[str]()

    @app.handler(orders, group="g", effects="transaction")
    async def handle(order: Order, session: AsyncSession, delivery: Delivery) -> None:
        seen.append(delivery.message.id)
        if len(seen) == 1:
            raise DeadLetter("not yet")

    async with app, running_worker(app), app.dead_letters() as queue:
        with redis.client(redis.primary) as client:
            client.xadd(stream_of(topic, 0), {"id": "1", "type": "Order", "source": "/shop", "data": BODY})
        await eventually(lambda: len(seen) == 1)
        records = await eventually(lambda: queue.show("/shop 1"))
        assert await queue.replay(records) == 1
        await eventually(lambda: len(seen) == 2)

    assert seen == ["/shop 1", "/shop 1"]
