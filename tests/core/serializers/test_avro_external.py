"""Schemas and records as other producers write them."""

from __future__ import annotations

import json
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from pydantic import Field, create_model

from reliamq import InBody, Plain
from reliamq.serializers import Avro, subjects_of
from reliamq.spi import ConfigurationError, Undecodable
from tests.core.serializers.avro_support import Consumer, read_field
from tests.core.serializers.support import ORDER, Cancelled, Order, loaded, record

pytestmark = pytest.mark.anyio
DATUM = {"number": 7, "account": "ada"}
STAGING = {**ORDER, "namespace": "staging"}


def decimal(precision: int, scale: int) -> dict[str, Any]:
    return {"type": "bytes", "logicalType": "decimal", "precision": precision, "scale": scale}


async def test_a_record_from_another_namespace_is_read(caplog: pytest.LogCaptureFixture) -> None:
    consumer = Consumer({Order: ORDER}, external=Plain(id=InBody("number")), unknown="pass")
    message = await consumer.message(STAGING, DATUM)

    assert (message.type, message.id) == ("Order", "staging.Order 7")
    assert consumer.topic.decode(message) == Order(number=7)
    assert "record staging.Order is read as shop.Order" in caplog.text


async def test_a_full_name_decides_between_namespaces() -> None:
    consumer = Consumer({Order: ORDER, Cancelled: STAGING})

    assert await consumer.read(ORDER, DATUM) == Order(number=7)
    with pytest.raises(Undecodable, match=r"test\.Order could be shop\.Order or staging\.Order"):
        await consumer.read({**ORDER, "namespace": "test"}, DATUM)


async def test_namesakes_in_a_writers_union_stay_different_types() -> None:
    message = await Consumer({Order: ORDER}).message([ORDER, STAGING], ("staging.Order", DATUM))

    assert message.type == "staging.Order"


@pytest.mark.parametrize(("scale", "number"), [(0, "4700"), (2, "4700"), (2, "47.5")])
async def test_a_decimal_is_the_same_id_and_key_at_every_scale(scale: int, number: str) -> None:
    model = create_model("Row", id=(Decimal, ...))
    schema = record("Row", id=decimal(10, scale))
    consumer = Consumer({model: schema}, key=lambda row: row.id, external=Plain(id=InBody("id"), key=InBody("id")))
    message = await consumer.message(schema, {"id": Decimal(number)})

    assert (message.id, message.key) == (f"shop.Row {number}", number.encode())
    assert consumer.topic.message(model(id=number)).id == message.id


@pytest.mark.parametrize("path", ["number", "orderNumber", "no"])
async def test_an_id_is_found_under_its_aliases_but_never_in_a_default(path: str) -> None:
    model = create_model("Row", number=(int, Field(alias="orderNumber")))
    schema = {**record("Row"), "fields": [{"name": "orderNumber", "type": "long", "aliases": ["no"], "default": 0}]}
    consumer = Consumer({model: schema}, external=Plain(id=InBody(path)))

    assert (await consumer.message(record("Row", no="long"), {"no": 7})).id == "shop.Row 7"
    assert consumer.topic.message(model(orderNumber=7)).id == "shop.Row 7"
    with pytest.raises(Undecodable, match="it has no id"):
        await consumer.read(record("Row"), {})


@pytest.mark.parametrize(
    ("annotation", "schema", "value"),
    [(bytes, decimal(64, 127), b"1"), (Decimal, decimal(64, 127), Decimal("49e-127")), (int, decimal(5, -2), 4900)],
)
async def test_an_invalid_decimal_is_bytes_unless_the_field_is_a_number(
    annotation: Any, schema: Any, value: Any
) -> None:
    model = create_model("Row", value=(annotation, ...))
    consumer = Consumer({model: record("Row", value=schema)})
    (message,) = await consumer.fetch(record("Row", value=schema, more="null"), b"\x021")

    assert consumer.topic.decode(message).value == value
    assert consumer.topic.message(model(value=value)).body[5:] == b"\x021"


async def test_a_decimal_may_be_declared_on_one_side_only() -> None:
    assert await read_field(Decimal, "bytes", b"1", decimal(5, 2)) == Decimal("0.49")
    assert await read_field(bytes, decimal(5, 2), b"1", "bytes") == b"1"


@pytest.mark.parametrize(
    ("schema", "default", "value"),
    [
        (["double", "null"], None, None),
        ([{"type": "array", "items": "long"}, "null"], None, None),
        (["null", decimal(5, 2)], "d", Decimal(1)),
        ({"type": "double", "connect.default": 0}, 0, 0.0),
        (record("Inner", day=({"type": "int", "logicalType": "date"}, 1)), {}, {"day": date(1970, 1, 2)}),
    ],
)
async def test_a_default_is_read_and_written(schema: Any, default: Any, value: Any) -> None:
    reader = record("Row", value=(schema, default))
    consumer = Consumer({create_model("Row", value=(Any, ...)): reader})
    empty = create_model("Row")
    publisher = Consumer({empty: reader})
    await publisher.read(record("Row"), {})
    (written,) = await consumer.fetch(reader, publisher.topic.message(empty()).body[5:])

    assert consumer.topic.decode(written).value == value
    assert (await consumer.read(record("Row"), {})).value == value


async def test_a_schema_may_have_comments(tmp_path: Path) -> None:
    schema = {**ORDER, "doc": 'see "a//b" /* or not */ \\'}
    text = '/* the "licence\n */\n' + json.dumps(schema).replace('"fields"', '// it\'s "new\n"fields"') + "// end"
    (tmp_path / "order.avsc").write_text(text)
    consumer = Consumer({Order: tmp_path / "order.avsc"})
    (message,) = await consumer.fetch(text, b"\x0e\x06ada")

    assert consumer.topic.decode(message) == Order(number=7)
    assert json.loads(subjects_of(consumer.topic)[0][1].text) == schema
    assert subjects_of(Consumer({Order: text}).topic) == subjects_of(consumer.topic)
    with pytest.raises(ConfigurationError, match="line 2 column 9"):
        Avro("{/* one\ntwo */  /* open")


def test_a_nested_type_may_have_no_namespace() -> None:
    inner = {**record("Row", next=["null", "Row"]), "namespace": ""}
    money = {**record("Money", cents="long"), "namespace": ""}
    model = create_model("Row", inner=(Any, ...), net=(Any, ...), tax=(Any, ...))
    schema = record("Row", inner=inner, net=money, tax=["null", "Money"], fee=(["Money", "null"], {"cents": 0}))
    topic = loaded(model, serializer=Avro(schema))
    row = model(inner={"next": {"next": None}}, net={"cents": 1}, tax={"cents": 2})

    assert topic.decode(topic.message(row)) == row


async def test_a_record_from_another_namespace_keeps_its_own_upcast() -> None:
    consumer = Consumer({Order: ORDER})
    consumer.topic.upcast("staging.Order")(lambda body: (Order, {"number": body["number"] * 100}))

    assert await consumer.read(STAGING, DATUM) == Order(number=700)
