"""Avro is read with the writer's schema. A registry that is down delays messages, and invalid bytes are refused."""

from __future__ import annotations

import json
import random
from contextlib import suppress
from dataclasses import replace
from datetime import date, timedelta
from decimal import Decimal
from typing import Any

import pytest
from pydantic import BaseModel, create_model

from reliamq import Batch, Delivery, Plain, Reliamq, Topic
from reliamq.serializers import Avro
from reliamq.serializers.schema_registry import Reference, Schema
from reliamq.spi import Message, Undecodable
from tests.core.serializers.support import CANCELLED, ORDER, Order, StoppableRegistry, avro_body, loaded, record
from tests.core.topics.support import dead_letters_of
from tests.support.local_app import working
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
NEWER = record("Order", coupon=("string", ""), account="string", number="long")
HUGE = b"\xfe" + b"\xff" * 7 + b"\x7f"  # 2⁶² - 1


async def written_with(registry: StoppableRegistry, topic: Topic[Any], schema: Any, datum: Any) -> Message:
    schema_id = await registry.register("any", Schema("AVRO", json.dumps(schema)))
    return with_body(topic, avro_body(schema_id, schema, datum))


def with_body(topic: Topic[Any], body: bytes) -> Message:
    return replace(topic.message(Order(number=0)), body=body)


def collect(app: Reliamq, topic: Topic[Any]) -> list[tuple[Order, int]]:
    handled: list[tuple[Order, int]] = []

    @app.handler(topic, group="billing", effects="repeatable")
    async def bill(order: Order, delivery: Delivery) -> None:
        handled.append((order, delivery.attempt))

    return handled


@pytest.mark.usefixtures("virtual_time")
async def test_messages_wait_in_order_for_a_newer_schema(app: Reliamq, registry: StoppableRegistry) -> None:
    orders = app.topic("orders", Order, key=lambda order: "same", serializer=Avro(ORDER))
    handled = collect(app, orders)

    async with working(app):
        newer = await written_with(registry, orders, NEWER, {"coupon": "x", "account": "bob", "number": 1})
        registry.is_down = True
        await app.publish(newer)
        await orders.publish(Order(number=2))
        await eventually(lambda: registry.refusals > 0)
        assert handled == []

        registry.is_down = False
        await eventually(lambda: len(handled) == 2)

    assert handled == [(Order(number=1, account="bob"), 1), (Order(number=2), 1)]


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_a_batch_may_have_several_writers(app: Reliamq, registry: StoppableRegistry) -> None:
    orders = app.topic("orders", Order, serializer=Avro(ORDER))
    batches: list[set[int]] = []

    @app.handler(orders, group="billing", effects="repeatable", batch=Batch(size=2, within=timedelta(seconds=10)))
    async def bill(batch: list[Order]) -> None:
        batches.append({order.number for order in batch})

    async with working(app):
        await app.publish(await written_with(registry, orders, NEWER, {"account": "bob", "number": 1}))
        await orders.publish(Order(number=2))
        await eventually(lambda: batches == [{1, 2}])


async def test_an_upcast_gets_the_record_in_its_writers_schema(app: Reliamq, registry: StoppableRegistry) -> None:
    orders = app.topic("orders", Order, key=lambda order: "same", serializer=Avro(ORDER))
    handled = collect(app, orders)

    @orders.upcast(Order)
    def from_bytes(body: dict[str, Any]) -> dict[str, Any]:
        return {"number": body["raw"][0], "ignored": b"\xff"} if "raw" in body else body

    async with working(app):
        await app.publish(await written_with(registry, orders, record("Old", raw="bytes"), {"raw": b"\xff"}))
        await orders.publish(Order(number=2))
        await eventually(lambda: len(handled) == 2)

    assert [order.number for order, _ in handled] == [255, 2]


async def test_a_writers_union_of_references_is_read(app: Reliamq, registry: StoppableRegistry) -> None:
    orders = app.topic("orders", Order, serializer=Avro(ORDER))
    handled = collect(app, orders)
    branches = {"shop.Cancelled": CANCELLED, "shop.Order": NEWER}
    references = [Reference(name, name, Schema("AVRO", json.dumps(schema))) for name, schema in branches.items()]
    schema_id = await registry.register("any", Schema("AVRO", '["shop.Cancelled", "shop.Order"]', tuple(references)))

    async with working(app):
        body = avro_body(schema_id, [CANCELLED, NEWER], ("shop.Order", {"coupon": "", "account": "a", "number": 7}))
        await app.publish(with_body(orders, body))
        await eventually(lambda: handled == [(Order(number=7, account="a"), 1)])


async def test_defaults_of_logical_types_fill_an_older_record(app: Reliamq, registry: StoppableRegistry) -> None:
    class Invoice(BaseModel):
        number: int
        due: date
        fee: Decimal

    fee = {"type": "bytes", "logicalType": "decimal", "precision": 5, "scale": 2}
    schema = record("Invoice", number="long", due=({"type": "int", "logicalType": "date"}, 2), fee=(fee, "\u0064"))
    invoices = app.topic("invoices", Invoice, serializer=Avro(schema))
    older = record("Invoice", number="int")
    body = avro_body(await registry.register("any", Schema("AVRO", json.dumps(older))), older, {"number": 1})
    expected = Invoice(number=1, due=date(1970, 1, 3), fee=Decimal(1))

    async with app:
        message = await invoices.codec.unwrap(replace(invoices.message(expected), body=body))

    assert invoices.decode(message) == expected


async def test_an_invalid_default_in_a_writers_schema_is_ignored(app: Reliamq, registry: StoppableRegistry) -> None:
    orders = app.topic("orders", Order, serializer=Avro(ORDER))
    lenient = record("Order", number=("long", "none"), account=("string", None))
    schema_id = await registry.register("any", Schema("AVRO", json.dumps(lenient)))

    async with app:
        message = await orders.codec.unwrap(
            with_body(orders, avro_body(schema_id, ORDER, {"number": 1, "account": "a"}))
        )

    assert orders.decode(message) == Order(number=1, account="a")


async def test_unreadable_bytes_become_dead_letters_unchanged(app: Reliamq, registry: StoppableRegistry) -> None:
    orders = app.topic("orders", Order, serializer=Avro(ORDER))
    handled = collect(app, orders)
    protobuf_id = await registry.register("any", Schema("PROTOBUF", "message Order {}"))

    async with working(app):
        valid = orders.message(Order(number=1))
        by_reason = {
            "no schema with id 999": with_body(orders, avro_body(999, ORDER, {"number": 1, "account": ""})),
            "a PROTOBUF schema": with_body(orders, avro_body(protobuf_id, "null", None)),
            "not compatible": await written_with(registry, orders, record("Order", number="string"), {"number": ""}),
            "does not start with a zero byte": with_body(orders, b'{"number": 1}'),
            "bytes follow the record": with_body(orders, valid.body + b"\0"),
            "__value_schema_id": replace(valid, headers={"__value_schema_id": "guid"}),
        }
        for message in by_reason.values():
            await app.publish(message)
        records = {record.message.id: record for record in await dead_letters_of(app, len(by_reason))}

    assert handled == []
    for reason, message in by_reason.items():
        assert reason in records[message.id].reason
        assert (records[message.id].message.body, records[message.id].attempts) == (message.body, 1)


@pytest.mark.full
async def test_an_external_record_is_replayed_once_its_schema_exists(app: Reliamq, registry: StoppableRegistry) -> None:
    orders = app.topic("orders", Order, serializer=Avro(ORDER), external=Plain())
    handled = collect(app, orders)

    async with working(app):
        await app.publish(replace(with_body(orders, avro_body(2, NEWER, {"account": "bob", "number": 1})), type=""))
        records = await dead_letters_of(app, 1)
        assert await registry.register("any", Schema("AVRO", json.dumps(NEWER))) == 2

        async with app.dead_letters() as queue:
            await queue.replay(records)
        await eventually(lambda: handled == [(Order(number=1, account="bob"), 1)])


def decode(schema: Any, data: bytes) -> Any:
    topic = loaded(create_model("Row", value=(Any, ...)), serializer=Avro(record("Row", value=schema)))
    return topic.decode(replace(Delivery().message, type="Row", body=b"\0\0\0\0\x01" + data))


def doubling(levels: int) -> Any:
    """Return a schema whose only value takes no bytes, and has 2 ** levels records."""
    schema = record("Level0")
    for level in range(1, levels + 1):
        schema = record(f"Level{level}", left=schema, right=f"Level{level - 1}")
    return schema


@pytest.mark.full
@pytest.mark.parametrize(
    ("schema", "data", "reason"),
    [
        ({"type": "array", "items": "null"}, HUGE + b"\0", "claims more than"),
        ({"type": "array", "items": "null"}, b"\x80\x40" * 10_000, "claims more than"),
        ({"type": "map", "values": "null"}, HUGE, "claims more than"),
        (doubling(60), b"", "claims more than"),
        (["null", "Row"], b"\x02" * 1_000_000 + b"\0", "nested more than 100"),
        ("bytes", HUGE, "does not fit in the body"),
        ("string", b"\x01abc", "does not fit in the body"),
        ("long", b"\xff" * 1_000_000, "more than 64 bits"),
        ("double", b"\0", "ends in the middle"),
        (["null", "long"], b"\x01\x02", "index -1"),
        ({"type": "enum", "name": "Color", "symbols": ["RED"]}, b"\x01", "index -1"),
        ({"type": "bytes", "logicalType": "decimal", "precision": 2}, b"\x02\x7b", "more than the 2 digits"),
        ({"type": "long", "logicalType": "timestamp-millis"}, HUGE, "invalid value"),
        ("string", b"\x02\xff", "invalid value"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_malformed_body_is_refused_without_being_expanded(schema: Any, data: bytes, reason: str) -> None:
    with pytest.raises(Undecodable, match=reason):
        decode(schema, data)


def test_a_block_with_its_size_is_read() -> None:
    assert decode({"type": "array", "items": "int"}, b"\x03\x04\x02\x04\0").value == [1, 2]


def test_damaged_bodies_raise_nothing_but_undecodable() -> None:
    class Note(BaseModel):
        parts: dict[str, list[Decimal | None]]
        at: date

    price = {"type": "bytes", "logicalType": "decimal", "precision": 5, "scale": 2}
    parts = {"type": "map", "values": {"type": "array", "items": ["null", price]}}
    topic = loaded(Note, serializer=Avro(record("Note", parts=parts, at={"type": "int", "logicalType": "date"})))
    message = topic.message(Note(parts={"a": [Decimal(1), None], "é": []}, at=date(2026, 1, 1)))
    generator = random.Random(53)
    decoded = 0

    for _ in range(2000):
        start = generator.randrange(len(message.body))
        body = message.body[:start] + generator.randbytes(generator.randrange(4)) + message.body[start + 1 :]
        with suppress(Undecodable):
            decoded += isinstance(topic.decode(replace(message, body=body)), Note)

    assert 0 < decoded < 1000
