"""A model either arrives as it was published, or is refused with the name of the field."""

from __future__ import annotations

import json
import random
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from io import BytesIO
from pathlib import Path
from typing import Any
from uuid import UUID

import fastavro
import pytest
from pydantic import BaseModel, ConfigDict, Field, SecretStr, create_model
from pydantic.alias_generators import to_camel

from reliamq import Topic
from reliamq.serializers import Avro, subjects_of
from reliamq.spi import ConfigurationError, InvalidMessage
from tests.core.serializers.support import CANCELLED, ORDER, Cancelled, Order, loaded, record

MILLIS = {"type": "long", "logicalType": "timestamp-millis"}
MICROS = {"type": "long", "logicalType": "timestamp-micros"}
LOCAL = {"type": "long", "logicalType": "local-timestamp-micros"}
DATE = {"type": "int", "logicalType": "date"}
CLOCK = {"type": "int", "logicalType": "time-millis"}
MONEY = {"type": "bytes", "logicalType": "decimal", "precision": 40, "scale": 2}
FIXED_MONEY = {"type": "fixed", "name": "Cents", "size": 4, "logicalType": "decimal", "precision": 9, "scale": 2}
COLOR = {"type": "enum", "name": "Color", "symbols": ["RED", "GREEN"]}
UUID_TEXT = {"type": "string", "logicalType": "uuid"}
NOON = datetime(2026, 3, 4, 12, tzinfo=UTC)


class Color(Enum):
    RED = "RED"
    GREEN = "GREEN"


class Card(BaseModel):
    number: str


class Bank(BaseModel):
    number: str


class DebitCard(Card):
    pin: str


def one_field(annotation: Any, schema: Any, value: object) -> tuple[Topic[Any], BaseModel]:
    model = create_model("Row", value=(annotation, ...))
    return loaded(model, serializer=Avro(record("Row", value=schema))), model(value=value)


@pytest.mark.full
@pytest.mark.parametrize(
    ("annotation", "schema", "value"),
    [
        (int, "int", -(2**31)),
        (int, "long", 2**63 - 1),
        (int, ["null", "int", "long"], 2**40),
        (float, "float", 0.5),
        (float, ["float", "double"], 0.1),
        (float, "double", float("inf")),
        (Decimal, "double", Decimal("0.1")),
        (Decimal, "string", Decimal("19.90")),
        (Decimal, MONEY, Decimal("12345678901234567890123456789012345678.90")),
        (Decimal, MONEY, Decimal("-1.280")),
        (Decimal, FIXED_MONEY, Decimal("-9999999.99")),
        (datetime, MILLIS, NOON.replace(microsecond=5000)),
        (datetime, MICROS, datetime(1901, 1, 1, microsecond=7, tzinfo=timezone(timedelta(hours=2)))),
        (datetime, LOCAL, datetime(2026, 3, 29, 2, 30)),
        (datetime | None, ["null", MILLIS], None),
        (date, DATE, date(1, 1, 1)),
        (time, CLOCK, time(23, 59, 59, 999000)),
        (UUID, UUID_TEXT, UUID(int=7)),
        (str, UUID_TEXT, str(UUID(int=7))),
        (Color, COLOR, Color.GREEN),
        (bytes, ["string", "bytes"], b"\xff\x00"),
        (tuple[int, ...] | None, ["null", {"type": "array", "items": "long"}], (1, 2)),
        (dict[UUID, Color], {"type": "map", "values": COLOR}, {UUID(int=1): Color.RED}),
    ],
)
def test_a_value_that_fits_arrives_unchanged(annotation: Any, schema: Any, value: object) -> None:
    topic, model = one_field(annotation, schema, value)

    assert topic.decode(topic.message(model)) == model


@pytest.mark.parametrize(
    ("annotation", "schema", "value", "reason"),
    [
        (int, "int", 2**31, "32 bits"),
        (int, ["null", "long"], 2**63, "64 bits"),
        (int, "double", 2**53 + 1, "rounded"),
        (float, "float", 0.1, "rounded"),
        (float, "float", 1e300, "rounded"),
        (float, "long", 1.5, "has type float, but the schema has long"),
        (bool, "long", True, "has type bool"),
        (int, "boolean", 2, "has type int"),
        (int | None, "long", None, "is None"),
        (str, ["null", "long"], "1", "has null or long"),
        (Decimal, "double", Decimal("92233720368547758.07"), "rounded"),
        (Decimal, MONEY, Decimal("0.001"), "scale 2"),
        (Decimal, FIXED_MONEY, Decimal("10000000"), "precision 9"),
        (Decimal, MONEY, Decimal("1e999999"), "precision 40"),
        (datetime, ["null", MILLIS], NOON.replace(microsecond=1), "microseconds"),
        (datetime, MICROS, datetime(2026, 3, 4), "no time zone"),
        (datetime, LOCAL, NOON, "lose its time zone"),
        (datetime, DATE, NOON, "has type datetime"),
        (time, CLOCK, time(1, microsecond=1), "microseconds"),
        (str, COLOR, "BLUE", "not a symbol"),
        (bytes, {"type": "fixed", "name": "Pair", "size": 2}, b"abc", "3 bytes"),
        (dict[int, int], {"type": "map", "values": "long"}, {1: 1}, "key of type int"),
        (list[int], {"type": "array", "items": "int"}, [1, 2**31], "32 bits"),
        (SecretStr, "string", "hunter2", "not arrive unchanged"),
        (Card, record("Card", number="string"), DebitCard(number="1", pin="2"), "not arrive unchanged"),
        (Card, record("Card"), Card(number="1"), "would be dropped"),
        (Card, record("Card", number="string", pin="string"), Card(number="1"), "has no default"),
        (Card, [record("A", number="string"), record("B", number="string")], Card(number="1"), "fits the records"),
    ],
)
def test_a_value_that_would_change_is_refused(annotation: Any, schema: Any, value: object, reason: str) -> None:
    topic, model = one_field(annotation, schema, value)

    with pytest.raises(InvalidMessage, match=f"field 'value.*{reason}"):
        topic.message(model)


def test_the_class_chooses_between_records_with_the_same_fields() -> None:
    union = [record("Bank", number="string"), record("Card", number="string")]
    topic, model = one_field(list[Card | Bank], {"type": "array", "items": union}, [Card(number="1")])

    assert topic.message(model).body == b"\0\0\0\0\x01" + b"\x02" + b"\x02" + b"\x021" + b"\0"

    banks = type(model)(value=[Bank(number="1")])
    assert topic.decode(topic.message(banks)) == banks


@pytest.mark.parametrize("name", ["order_number", "orderNumber"])
def test_the_schema_may_have_the_names_or_the_aliases_of_a_strict_model(name: str) -> None:
    class Aliased(BaseModel):
        model_config = ConfigDict(alias_generator=to_camel, strict=True)
        order_number: int
        color: Color

    topic = loaded(Aliased, serializer=Avro(record("Aliased", **{name: "long"}, color=COLOR)))
    model = Aliased(orderNumber=1, color=Color.RED)

    assert topic.decode(topic.message(model)) == model


def test_a_field_that_only_the_schema_has_is_written_with_its_default() -> None:
    schema = record("Cancelled", number="long", fee=(MONEY, "\u0064"), note=(["null", "string"], None))
    body = loaded(Cancelled, serializer=Avro(schema)).message(Cancelled(number=1)).body

    assert fastavro.schemaless_reader(BytesIO(body[5:]), schema) == {"number": 1, "fee": Decimal(1), "note": None}


def test_an_excluded_field_is_refused_although_the_schema_has_a_default() -> None:
    class Hidden(BaseModel):
        note: str = Field("", exclude=True)

    with pytest.raises(InvalidMessage, match="field 'note' would not arrive"):
        loaded(Hidden, serializer=Avro(record("Hidden", note=("string", "")))).message(Hidden(note="x"))


class Line(BaseModel):
    price: Decimal
    color: Color | None
    parts: list[Line]


class Basket(BaseModel):
    number: int
    text: str
    data: bytes
    ratio: float
    at: datetime
    lines: dict[str, Line]


def test_random_models_arrive_unchanged() -> None:
    line = record("Line", price=MONEY, color=["null", COLOR], parts={"type": "array", "items": "Line"})
    lines = {"type": "map", "values": line}
    schema = record("Basket", number="long", text="string", data="bytes", ratio="double", at=MICROS, lines=lines)
    topic = loaded(Basket, serializer=Avro(schema))
    generator = random.Random(53)

    def text() -> str:
        return "".join(chr(generator.randrange(0xD800)) for _ in range(generator.randrange(5)))

    def new_line(depth: int) -> Line:
        cents = generator.randrange(-(1 << (bits := generator.randrange(120))), 1 << bits)
        parts = [new_line(depth - 1) for _ in range(generator.randrange(depth))]
        return Line(price=Decimal(f"{cents}e-2"), color=generator.choice([None, *Color]), parts=parts)

    for _ in range(200):
        basket = Basket(
            number=generator.randrange(-(2**63), 2**63) >> generator.randrange(64),
            text=text(),
            data=generator.randbytes(generator.randrange(200)),
            ratio=generator.uniform(-1, 1) * 10 ** generator.randrange(-300, 300),
            at=NOON + timedelta(microseconds=generator.randrange(-(10**16), 10**16)),
            lines={text(): new_line(3) for _ in range(generator.randrange(3))},
        )
        assert topic.decode(topic.message(basket)) == basket


def test_references_are_those_that_each_schema_uses(tmp_path: Path) -> None:
    class Payment(BaseModel):
        card: Card

    (tmp_path / "card.avsc").write_text(json.dumps(record("Card", number="shop.Color")))
    references = {"color": {**COLOR, "namespace": "shop"}, "unused": CANCELLED, "card": tmp_path / "card.avsc"}
    topic = loaded(Payment, serializer=Avro(record("Payment", card="Card"), references=references))

    ((subject, schema),) = subjects_of(topic)
    (card,) = schema.references
    (color,) = card.schema.references
    assert (subject, card.name, card.subject, color.name) == ("orders-value", "shop.Card", "card", "shop.Color")
    assert topic.decode(topic.message(Payment(card=Card(number="RED")))).card.number == "RED"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_schema_file_from_windows_has_the_same_text(tmp_path: Path, encoding: str) -> None:
    text = json.dumps(ORDER, indent=1)
    (tmp_path / "order.avsc").write_text(f"{text}\n", encoding, newline="\r\n")

    ((_, schema),) = subjects_of(Topic("orders", Order, serializer=Avro(tmp_path / "order.avsc")))

    assert schema.text == text


@pytest.mark.parametrize(
    ("strategy", "subjects"),
    [("record", ["shop.Order", "shop.Cancelled"]), ("topic-record", ["orders-shop.Order", "orders-shop.Cancelled"])],
)
def test_several_types_have_a_subject_each(strategy: Any, subjects: list[str]) -> None:
    topic = loaded(Order, Cancelled, serializer=Avro({Order: ORDER, Cancelled: CANCELLED}, subject=strategy))

    assert [subject for subject, _ in subjects_of(topic)] == subjects
    assert topic.message(Cancelled(number=1)).body == b"\0\0\0\0\x02\x02"


@pytest.mark.parametrize(
    ("models", "schema", "options", "error"),
    [
        ([Order], "order.avsc", {}, r"JSON text, a dict, or a file such as Path"),
        ([Order], Path("missing.avsc"), {}, "cannot be read from missing.avsc"),
        ([Order], "{", {}, "not JSON"),
        ([Order], "[" * 5000 + "]" * 5000, {}, "nested more than"),
        ([Order], "{" + " " * 5_000_000 + "}", {}, "larger than 4 MiB"),
        ([Order], {**ORDER, "type": "Record"}, {}, "it uses type 'Record', which"),
        ([Order], {**ORDER, "name": None}, {}, "the name of a record is null"),
        ([Order], {**ORDER, "fields": ORDER["fields"] * 2}, {}, "a name of its own"),
        ([Order], {"type": "record"}, {}, "is invalid"),
        ([Order], record("Order", total="shop.Money"), {}, "shop.Money, which neither it nor its references define"),
        ([Order], record("Order", total={**MONEY, "precision": 10**9}), {}, "precision"),
        ([Order], {"type": "record", "name": "long", "fields": []}, {}, "reserved name"),
        ([Order], [ORDER, CANCELLED], {}, "JSON text"),
        ([Order], {"type": "string"}, {}, "must be a record"),
        ([Order], ORDER, {"subject": "value"}, "subject must be one of"),
        ([Order], ORDER, {"references": [CANCELLED]}, "a dict of schemas by subject"),
        ([bytes], ORDER, {}, "Avro needs pydantic models"),
        ([Order, Cancelled], ORDER, {}, "pass a schema for each"),
        ([Order, Cancelled], {Order: ORDER}, {}, "no schema for Cancelled"),
        ([Order, Cancelled], {Order: ORDER, Cancelled: CANCELLED}, {}, 'subject="topic-record"'),
    ],
    ids=lambda value: str(value)[:20],
)
def test_a_wrong_declaration_is_explained(models: list[type], schema: Any, options: Any, error: str) -> None:
    with pytest.raises(ConfigurationError, match=error):
        Topic("orders", *models, serializer=Avro(schema, **options))
