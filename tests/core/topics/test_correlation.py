"""Messages that a handler creates inherit a correlation id, and name the handled message as their cause."""

from __future__ import annotations

import asyncio
import json
import logging
import uuid
from bisect import bisect_left
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import (
    Batch,
    CloudEvents,
    DeadLetter,
    DeadLetterRecord,
    Delivery,
    InvalidMessage,
    Message,
    Plain,
    Rejected,
    Reliamq,
    TooLarge,
    Topic,
    outbox,
    sync,
)
from reliamq.settings import Settings
from reliamq.telemetry import JsonFormatter, MessageFilter
from tests.support.local_app import Cancelled, Order, settings, working
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

ORDER = Order(number=1)


@pytest.fixture
def app() -> Reliamq:
    return Reliamq(Settings(broker=f"memory://{uuid.uuid4()}"))


def app_with_database(folder: Path) -> Reliamq:
    return Reliamq(settings(f"memory://{uuid.uuid4()}", folder))


def ids_of(message: Message) -> tuple[str | None, str | None]:
    return message.correlation_id, message.causation_id


async def outbox_headers(app: Reliamq, table: str = "reliamq_outbox") -> list[dict[str, str]]:
    texts = await sql(app.settings.database or "", f"SELECT headers FROM {table} ORDER BY position")
    return [json.loads(text or "{}") for text in texts]


async def created_in_handler(app: Reliamq, create: Any, **published: Any) -> Any:
    """Return the result of `create(delivery)` in the handler of a message that is published with these arguments."""
    orders = app.topic("orders", Order)
    results: list[Any] = []

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order, delivery: Delivery) -> None:
        results.append(create(delivery))

    async with working(app):
        await orders.publish(ORDER, id="cause", **published)
        await eventually(lambda: results)
    return results[0]


def test_a_message_from_outside_a_handler_has_no_headers() -> None:
    message = Topic("orders", Order).message(ORDER)

    assert (message.headers, ids_of(message)) == ({}, (None, None))


@pytest.mark.parametrize("correlation_id", [None, "order-4711"])
async def test_a_chain_shares_one_correlation_id(app: Reliamq, correlation_id: str | None) -> None:
    orders = app.topic("orders", Order)
    seen: list[Message] = []

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order, delivery: Delivery) -> None:
        seen.append(delivery.message)
        if order.number < 3:
            await orders.publish(Order(number=order.number + 1), id=f"m{order.number + 1}")

    async with working(app):
        await orders.publish(ORDER, id="m1", correlation_id=correlation_id)
        await eventually(lambda: len(seen) == 3)

    shared = correlation_id or "m1"
    assert [ids_of(message) for message in seen] == [(correlation_id, None), (shared, "m1"), (shared, "m2")]


@pytest.mark.full
async def test_sessions_threads_and_delayed_messages_inherit_the_ids(tmp_path: Path) -> None:
    app = app_with_database(tmp_path)
    orders = app.topic("orders", Order)
    replies = app.topic("replies", Cancelled, groups=["g"])
    done: list[str] = []

    @app.handler(orders, group="async", effects="transaction")
    async def in_task(order: Order, session: AsyncSession) -> None:
        outbox.add_all(session, replies, [Cancelled(number=1)])
        outbox.add(session, replies, Cancelled(number=2), delay=timedelta(hours=1))
        done.append("async")

    @app.handler(orders, group="sync", effects="transaction")
    def in_thread(order: Order, session: Session) -> None:
        outbox.add(session, replies, Cancelled(number=3))
        done.append("sync")

    async with working(app):
        await orders.publish(ORDER, id="cause")
        await eventually(lambda: len(done) == 2)

    inherited = {"correlationid": "cause", "causationid": "cause"}
    (delayed,) = await outbox_headers(app, "reliamq_outbox_later")
    assert await outbox_headers(app) == [inherited, inherited]
    assert delayed.items() >= inherited.items()


@pytest.mark.full
async def test_a_native_connection_inherits_the_ids(postgresql_url: str) -> None:
    app = Reliamq(Settings(broker=f"memory://{uuid.uuid4()}", database=postgresql_url))
    orders = app.topic("orders", Order)
    done: list[str] = []

    @app.handler(orders, group="g", effects="transaction")
    async def handle(order: Order, connection: asyncpg.Connection) -> None:
        await outbox.insert_async(connection, orders, order)
        done.append(await outbox.insert_async(connection, orders, order, correlation_id="own"))

    async with working(app):
        await orders.publish(ORDER, id="cause")
        await eventually(lambda: done)

    assert await outbox_headers(app) == [
        {"correlationid": "cause", "causationid": "cause"},
        {"correlationid": "own", "causationid": "cause"},
    ]


@pytest.mark.full
async def test_a_blocking_publish_inherits_the_ids(app: Reliamq) -> None:
    orders = app.topic("orders", Order)
    other = Reliamq(app.settings)
    other_replies = other.topic("replies", Cancelled, groups=["g"])
    seen: list[Message] = []

    @app.handler(orders, group="g", effects="repeatable")
    def handle(order: Order) -> None:
        sync.publish(other, other_replies, Cancelled(number=1), correlation_id="own")
        sync.close()

    @app.handler(app.topic("replies", Cancelled), group="g", effects="repeatable")
    async def receive(reply: Cancelled, delivery: Delivery) -> None:
        seen.append(delivery.message)

    async with working(app):
        await orders.publish(ORDER, id="cause")
        await eventually(lambda: seen)

    assert ids_of(seen[0]) == ("own", "cause")


@pytest.mark.usefixtures("virtual_time")
async def test_each_message_of_a_shared_commit_is_the_cause_of_its_own_messages(tmp_path: Path) -> None:
    app = app_with_database(tmp_path)
    orders = app.topic("orders", Order)
    sessions: list[AsyncSession] = []

    @app.handler(orders, group="g", effects="transaction", batch=Batch(3, within=timedelta(seconds=10)))
    async def handle(order: Order, session: AsyncSession) -> None:
        outbox.add(session, orders, order, headers={"number": f"m{order.number}"})
        sessions.append(session)

    async with working(app):
        await asyncio.gather(*[orders.publish(Order(number=number), id=f"m{number}") for number in range(3)])
        await eventually(lambda: len(sessions) == 3)

    added = await outbox_headers(app)
    assert len(set(sessions)) == 1
    assert sorted(headers["causationid"] for headers in added) == ["m0", "m1", "m2"]
    assert all(headers["causationid"] == headers["number"] for headers in added)


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(("size", "expected"), [(1, ("m0", "m0")), (2, (None, None))])
async def test_a_list_has_a_cause_only_if_it_has_one_message(app: Reliamq, size: int, expected: object) -> None:
    orders = app.topic("orders", Order)
    created: list[Message] = []

    @app.handler(orders, group="g", effects="repeatable", batch=Batch(size, within=timedelta(seconds=10)))
    async def handle(batch: list[Order]) -> None:
        created.append(orders.message(batch[0]))

    async with working(app):
        await asyncio.gather(*[orders.publish(ORDER, id=f"m{number}") for number in range(size)])
        await eventually(lambda: created)

    assert [ids_of(message) for message in created] == [expected]


async def test_a_task_that_outlives_its_handler_has_no_cause(app: Reliamq) -> None:
    topic = Topic("replies", Order)
    ended = asyncio.Event()

    async def create_later() -> Message:
        await ended.wait()
        return topic.message(ORDER)

    task = await created_in_handler(app, lambda _: asyncio.create_task(create_later()))
    ended.set()

    assert ids_of(await task) == (None, None)


async def test_the_headers_of_the_caller_keep_their_values(app: Reliamq) -> None:
    topic = Topic("replies", Order)
    own = {"correlationid": "mine", "causationid": "mine too"}

    message = await created_in_handler(app, lambda _: topic.message(ORDER, headers=own))

    assert message.headers == own


async def test_forwarded_headers_do_not_name_the_cause_of_the_cause(app: Reliamq) -> None:
    topic = Topic("replies", Order)
    headers = {"correlationid": "first", "causationid": "earlier", "color": "red"}

    message = await created_in_handler(
        app, lambda delivery: topic.message(ORDER, headers=delivery.message.headers), headers=headers
    )

    assert message.headers == {**headers, "causationid": "cause"}


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        ({"ce_correlationid": "kafka"}, "kafka"),
        ({"cloudEvents:correlationid": "amqp"}, "amqp"),
        ({"correlationid": "x" * 201}, "cause"),
        ({"correlationid": "a\0b"}, "cause"),
    ],
)
async def test_the_id_of_an_external_producer_is_inherited_if_it_is_valid(
    app: Reliamq, headers: dict[str, str], expected: str
) -> None:
    topic = Topic("replies", Order)

    message = await created_in_handler(app, lambda _: topic.message(ORDER), headers=headers)

    assert ids_of(message) == (expected, "cause")


async def test_a_structured_event_passes_on_the_ids_in_its_body(app: Reliamq) -> None:
    orders = app.topic("orders", Order)
    event = {"specversion": "1.0", "id": "17", "source": "/shop", "type": "Order", "correlationid": "c"}
    body = json.dumps({**event, "data": {"number": 1}}).encode()
    created: list[Message] = []

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order) -> None:
        created.append(orders.message(order))

    async with working(app):
        await app.publish(replace(orders.message(ORDER), body=body, content_type="application/cloudevents+json"))
        await eventually(lambda: created)

    assert ids_of(created[0]) == ("c", "/shop 17")


@pytest.mark.parametrize("external", [CloudEvents(), Plain()])
async def test_an_external_topic_gets_only_the_id_that_the_caller_sets(app: Reliamq, external: Any) -> None:
    topic = Topic("theirs", Order, external=external)

    plain, chosen = await created_in_handler(
        app, lambda _: (topic.message(ORDER), topic.message(ORDER, correlation_id="c"))
    )

    assert (plain.headers, chosen.headers) == ({}, {"correlationid": "c"})


async def test_a_message_at_its_size_limit_omits_the_inherited_ids(app: Reliamq) -> None:
    size = Topic("replies", Order).message(ORDER).size
    topic = Topic("replies", Order, max_message_bytes=size)
    forwarded = {"correlationid": "first", "causationid": "earlier"}

    message = await created_in_handler(
        app, lambda delivery: topic.message(ORDER, headers=delivery.message.headers), headers=forwarded
    )

    assert (message.size, message.headers) == (size, {})
    with pytest.raises(TooLarge):
        topic.message(ORDER, correlation_id="chosen")


@pytest.mark.full
async def test_a_message_at_the_limit_of_its_broker_omits_the_inherited_ids(app: Reliamq) -> None:
    topic = Reliamq(Settings(broker="rabbitmq://127.0.0.1")).topic("replies", Order)  # it never connects

    def is_rejected(size: int) -> bool:
        try:
            outbox.add(Session(create_engine("sqlite://")), topic, ORDER, headers={"large": "x" * size})
        except Rejected:
            return True
        return False

    largest = bisect_left(range(200_000), True, key=is_rejected) - 1

    def create(_: Delivery) -> tuple[bool, Message]:
        return is_rejected(largest), topic.message(ORDER, headers={"large": "x" * (largest - 2000)})

    is_largest_rejected, smaller = await created_in_handler(app, create)

    assert is_rejected(largest + 1)
    assert (is_largest_rejected, ids_of(smaller)) == (False, ("cause", "cause"))


@pytest.mark.parametrize("correlation_id", ["", "x" * 201, "a\nb", 4711])
def test_an_invalid_correlation_id_is_rejected(correlation_id: Any) -> None:
    with pytest.raises(InvalidMessage, match="correlation_id must be 1 to 200 printable characters"):
        Topic("orders", Order).message(ORDER, correlation_id=correlation_id)


async def test_the_ids_are_in_logs_and_dead_letters_and_a_hook_inherits_them(
    app: Reliamq, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders = app.topic("orders", Order)
    seen: list[Message] = []
    monkeypatch.setattr(caplog.handler, "filters", [MessageFilter()])

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order) -> None:
        raise DeadLetter("no")

    @app.on_dead_letter
    async def compensate(record: DeadLetterRecord) -> None:
        seen.extend([record.message, orders.message(ORDER)])

    def errors() -> list[logging.LogRecord]:
        return [record for record in caplog.records if record.levelno == logging.ERROR]

    async with working(app):
        await orders.publish(ORDER, id="dead", correlation_id="c", headers={"causationid": "earlier"})
        await eventually(lambda: bool(seen and errors()))

    line = json.loads(JsonFormatter().format(errors()[0]))
    assert (line["correlation_id"], line["causation_id"]) == ("c", "earlier")
    assert [ids_of(message) for message in seen] == [("c", "earlier"), ("c", "dead")]
