"""A dataclass or a msgspec struct survives its round trip unchanged, or is refused before anything is stored."""

from __future__ import annotations

import math
import traceback
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import InitVar, dataclass, field, make_dataclass, replace
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import StrEnum
from functools import cache, cached_property
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from hypothesis import given, settings, strategies as st
from msgspec import Struct

from reliamq import ConfigurationError, InvalidMessage, Reliamq, Topic, message
from reliamq.asyncapi import breaking_changes, document_of
from reliamq.encryption import Keyring
from reliamq.serializers import JsonSchema
from reliamq.spi import Undecodable
from tests.support.docs import python

Base64 = Annotated[bytes, msgspec.Meta(extra_json_schema={"contentEncoding": "base64"})]
KINDS = ("dataclass", "struct")
each_kind = pytest.mark.parametrize("kind", KINDS)


@cache
def holder(kind: str, annotation: Any) -> Any:
    """Return a class with the single field `value`."""
    if kind == "pydantic":
        return pydantic.create_model("Holder", value=(annotation, ...))
    return (make_dataclass if kind == "dataclass" else msgspec.defstruct)("Holder", [("value", annotation)])


@cache
def topic_of(model: type) -> Topic[Any]:
    return Topic("values", model)


def round_trip(model: Any, reader: type | None = None) -> Any:
    return topic_of(reader or type(model)).decode(topic_of(type(model)).message(model))


def document(*models: type) -> dict[str, Any]:
    app = Reliamq()
    app.topic("values", *models)
    return document_of(app, title="values")


class Currency(StrEnum):
    EUR = "EUR"


class Point(NamedTuple):
    x: int
    y: int = 0


@dataclass(frozen=True, slots=True)
class Line:
    price: Decimal


@dataclass(frozen=True, slots=True)
class TaxedLine(Line):
    tax: int = 0


@dataclass
class Credit:
    price: Decimal


@dataclass
class Tree:
    children: list[Tree]

    @cached_property
    def width(self) -> int:
        return len(self.children)


@dataclass
class Tagged:
    net: int = field(compare=False)
    state: str = field(init=False, default="new")


@dataclass
class Derived:
    net: int
    gross: int = field(init=False, compare=False)

    def __post_init__(self) -> None:
        self.gross = self.net * 2


@dataclass(eq=False)
class Scaled:
    cents: int

    def __post_init__(self) -> None:
        self.cents *= 100


@dataclass
class Initialized:
    rate: InitVar[int] = 1

    def __post_init__(self, rate: int) -> None:
        self.factor = 1 / rate


@dataclass
class Dated:
    day: date = field(init=False, default_factory=date.today)


@pydantic.dataclasses.dataclass(config=pydantic.ConfigDict(extra="forbid", defer_build=True))
class Validated:
    cents: Annotated[int, pydantic.Field(gt=0, alias="amountCents")]

    @pydantic.computed_field
    def euros(self) -> int:
        return self.cents // 100


class Card(Struct, tag=True, rename="camel", omit_defaults=True, forbid_unknown_fields=True):
    last_digits: str = ""


class Cash(Struct, tag=True):
    change: int | msgspec.UnsetType = msgspec.UNSET


class Row(Struct, array_like=True, tag="row", frozen=True):
    cents: Annotated[int, msgspec.Meta(gt=0, description="Without tax")]
    following: Row | None = None


class Box[T](Struct):
    content: T


class ScaledStruct(Struct, eq=False):
    cents: int

    def __post_init__(self) -> None:
        self.cents *= 100


def changed[T](model: T, **attributes: object) -> T:
    for name, value in attributes.items():
        setattr(model, name, value)
    return model


@pytest.mark.parametrize(
    "model",
    [
        Line(Decimal("1.10")),
        changed(Tree([Tree([])]), width=1, _cache=object()),
        Tagged(2),
        Validated(amountCents=100),
        Card("1234"),
        Cash(),
        Row(1, Row(2)),
        holder("struct", Card | Cash)(Cash(1)),
        holder("struct", tuple[Box[Decimal], Box[Point]])((Box(Decimal(1)), Box(Point(1)))),
        holder("struct", Base64)(b"\xff"),
        holder("dataclass", holder("pydantic", int))(holder("pydantic", int)(value=1)),
        *(holder(kind, float)(1) for kind in KINDS),
        *(holder(kind, Decimal)(0) for kind in KINDS),
        *(holder(kind, str)(Currency.EUR) for kind in KINDS),
        *(holder(kind, dict[str, int])(defaultdict(int, a=1)) for kind in KINDS),
    ],
    ids=repr,
)
def test_a_valid_value_arrives_and_has_a_schema(model):
    described = document(type(model))

    assert round_trip(model) == model
    assert described["components"]["schemas"]


@each_kind
def test_a_time_in_the_repeated_hour_keeps_its_offset(kind):
    moment = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))

    assert round_trip(holder(kind, datetime)(moment)).value.isoformat() == "2026-10-25T02:30:00+01:00"


@each_kind
@pytest.mark.parametrize(
    ("annotation", "value", "reason"),
    [
        (int, "5", "str would be read as int"),
        (int, True, ""),
        (int, None, ""),
        (Literal["a"], "b", ""),
        (Decimal, 0.5, "float would be read as Decimal"),
        (float, Decimal("0.5"), "Decimal would be read as float"),
        (float, 2**53 + 1, "another value"),
        (float, math.nan, "no NaN"),
        (float | None, math.inf, "no NaN"),
        (Decimal, Decimal("sNaN"), "no NaN"),
        (Decimal, Decimal("Infinity"), "no NaN"),
        (Sequence[Decimal], (0.5,), "float would be read as Decimal"),
        (date, datetime(2026, 1, 1, tzinfo=UTC), ""),
        (time, time(9, tzinfo=ZoneInfo("Europe/Berlin")), ""),
        (datetime, datetime(2026, 1, 1, tzinfo=timezone(timedelta(seconds=61))), ""),
        (Any, (1, 2), "tuple would be read as list"),
        (Any, {"at": datetime(2026, 1, 1, tzinfo=UTC)}, "datetime would be read as str"),
        (Any, {1: "a"}, "keys"),
        (Any, object(), "object would be read as"),
        (Any, Line(Decimal(1)), "Line would be read as dict"),
        (set[Decimal], {0.5}, "items"),
        (list[Line], [TaxedLine(Decimal(1), 2)], "TaxedLine would be read as Line"),
    ],
)
def test_a_value_that_would_change_is_refused(kind, annotation, value, reason):
    with pytest.raises(InvalidMessage, match=f"field 'value.*{reason}"):
        round_trip(holder(kind, annotation)(value))


@pytest.mark.parametrize(
    ("model", "reason"),
    [
        (holder("dataclass", Line | Credit)(Credit(Decimal(1))), "Credit would be read as Line"),
        (holder("dataclass", str | Decimal)(Decimal(1)), "Decimal would be read as str"),
        (holder("dataclass", pydantic.SecretStr)(pydantic.SecretStr("a")), "field 'value'"),
        (changed(Tagged(1), state="paid"), "field 'state'"),
        (changed(Tagged(1), note="urgent"), "field 'note'.*not in the body"),
        (changed(Validated(amountCents=1), cents=0), "greater than 0"),
        (Scaled(1), "field 'cents'.*__post_init__"),
        (ScaledStruct(1), "field 'cents'.*__post_init__"),
        (Initialized(2), "field 'factor'"),
        (Row(0), ">= 1"),
        *((holder(kind, str)("\ud800"), "surrogate") for kind in KINDS),
    ],
)
def test_state_that_the_body_does_not_restore_is_refused(model, reason):
    with pytest.raises(InvalidMessage, match=reason):
        round_trip(model)


@each_kind
def test_endless_nesting_is_refused_in_both_directions(kind):
    model = holder(kind, Any)
    deep = replace(topic_of(model).message(model(1)), body=b'{"value":' + b"[" * 100_000)
    cycle: list[object] = []
    cycle.append(cycle)

    with pytest.raises(InvalidMessage):
        round_trip(model(cycle))
    with pytest.raises(Undecodable):
        topic_of(model).decode(deep)


DECIMALS = st.decimals(allow_nan=False, allow_infinity=False)
VALID = {
    int: st.integers(),
    bool: st.booleans(),
    float: st.floats(allow_nan=False, allow_infinity=False),
    str | None: st.none() | st.just("null") | st.text('a1"\\\0é😀'),
    Decimal: DECIMALS,
    UUID: st.uuids(),
    date: st.dates(),
    datetime: st.datetimes(timezones=st.sampled_from([None, UTC])),
    timedelta: st.timedeltas(timedelta(days=-364), timedelta(days=364)),
    tuple[int, ...]: st.lists(st.integers(), max_size=2).map(tuple),
    frozenset[Currency]: st.frozensets(st.just(Currency.EUR)),
    dict[int, Line]: st.dictionaries(st.integers(), DECIMALS.map(Line), max_size=2),
}


@pytest.mark.full
@settings(max_examples=100)
@given(st.sampled_from(list(VALID)), st.data())
def test_equivalent_classes_of_all_kinds_read_each_other(annotation, data):
    value = data.draw(VALID[annotation])
    models = [holder(kind, annotation) for kind in (*KINDS, "pydantic")]

    assert [round_trip(writer(value=value), reader).value for writer in models for reader in models] == [value] * 9


@pytest.mark.full
@each_kind
@settings(max_examples=100)
@given(value=st.one_of(*VALID.values(), st.floats(), st.binary(max_size=3)))
def test_any_value_in_any_field_arrives_unchanged_or_is_refused(kind, value):
    for annotation in (*VALID, Any):
        try:
            received = round_trip(holder(kind, annotation)(value)).value
        except InvalidMessage:
            continue

        assert received == value
        assert type(received) is type(value) or (type(value) is int and annotation in (float, Decimal))


def test_a_struct_and_a_dataclass_exchange_bytes_as_base64():
    models = [holder("struct", Base64), holder("dataclass", pydantic.Base64Bytes)]

    assert {round_trip(writer(b"\xff"), reader).value for writer in models for reader in models} == {b"\xff"}


@each_kind
@pytest.mark.parametrize("text", [b"NaN", b"-Infinity", b"inf", b"sNaN", rb"\u004eaN", b"N_aN"])
def test_an_amount_that_is_not_finite_does_not_reach_a_handler(kind, text):
    model = holder(kind, list[Line])
    received = replace(topic_of(model).message(model([])), body=b'{"value": [{"price": "%b"}]}' % text)

    with pytest.raises(Undecodable, match="field 'value"):
        topic_of(model).decode(received)


@each_kind
@pytest.mark.parametrize("annotation", [Sequence[Line], Sequence[Line] | None, "Sequence[Line]"])
@pytest.mark.parametrize("lines", [(), (Line(Decimal(1)),)])
def test_a_sequence_field_accepts_a_tuple(kind, annotation, lines):
    namespace = {"__annotations__": {"value": annotation}, "__module__": __name__}
    model = type("Invoice", (Struct,), namespace) if kind == "struct" else dataclass(type("Invoice", (), namespace))

    assert round_trip(model(lines)).value == list(lines)


@each_kind
def test_a_json_number_keeps_its_digits(kind):
    parsed = topic_of(holder(kind, Decimal)).parse(b'{"value": 0.10000000000000000000001}')

    assert parsed.value == Decimal("0.10000000000000000000001")


@each_kind
@pytest.mark.parametrize("options", [{"sensitive": True}, {"encryption": Keyring({"a": b"k" * 32})}])
@pytest.mark.parametrize(("annotation", "value"), [(Currency, "hunter2"), (Any, {"hunter2": ("hunter2",)})])
def test_a_refusal_names_the_field_but_not_its_value(kind, options, annotation, value):
    model = holder(kind, annotation)

    with pytest.raises(InvalidMessage, match="field 'value") as caught:
        Topic("values", model, **options).message(model(value))

    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


class Opaque:
    content_type = "text/plain"

    def serialize(self, model: object) -> bytes:
        return b"custom"

    def deserialize(self, body: bytes, model_class: type) -> object:
        return body


@pytest.mark.parametrize(
    ("model", "reason"),
    [
        *((holder(kind, "Undefined"), "'Undefined', which is not defined") for kind in KINDS),
        *((holder(kind, Opaque), "custom serializer.*Opaque") for kind in KINDS),
        (holder("dataclass", Cash), "Cash"),
        (holder("struct", Row | list[int]), "union"),
        (holder("struct", list[bytes]), "field 'value' holds bytes"),
        (holder("dataclass", Derived), "field 'gross' has init=False"),
        (holder("dataclass", Dated), "field 'day' has init=False"),
    ],
)
def test_an_unsupported_class_needs_a_custom_serializer(model, reason):
    with pytest.raises(ConfigurationError, match=reason):
        Topic("values", model)

    assert Topic("values", model, serializer=Opaque()).message(model(math.nan)).body == b"custom"


@each_kind
def test_the_schema_registry_needs_pydantic_models(kind):
    with pytest.raises(ConfigurationError, match="JsonSchema needs pydantic models"):
        Topic("values", holder(kind, int), serializer=JsonSchema())


@pytest.mark.parametrize("define", [make_dataclass, msgspec.defstruct])
def test_an_upcast_leads_to_a_class_with_a_stable_type(define):
    model = message(type="price.v2")(define("Price", [("amount", Decimal)]))
    topic = Topic("values", model)
    topic.upcast("Line")(lambda body: (model, {"amount": body["price"]}))

    assert topic.message(model(Decimal(1))).type == "price.v2"
    assert topic.decode(topic_of(Line).message(Line(Decimal(1)))) == model(Decimal(1))


@pytest.mark.parametrize(
    "model",
    [make_dataclass("Holder", [("cents", int, 0)]), msgspec.defstruct("Holder", [("value", int, 0)], rename="upper")],
)
def test_a_field_that_seems_renamed_is_reported(model, caplog):
    round_trip(holder("pydantic", int)(value=1), model)

    assert "gets its default" in caplog.text


@each_kind
def test_asyncapi_compares_classes_of_different_kinds(kind):
    annotation = tuple[*VALID]
    before = document(holder("pydantic", annotation))

    assert breaking_changes(before, document(holder(kind, annotation))) == []
    assert "field 'value'" in breaking_changes(before, document(holder(kind, str)))[0]


def test_asyncapi_describes_what_a_struct_writes():
    schemas = document(Card, Row, Line, holder("struct", Line))["components"]["schemas"]

    assert list(schemas["Card"]["properties"]) == ["type", "lastDigits"]
    assert (schemas["Card"]["required"], schemas["Card"]["additionalProperties"]) == (["type"], False)
    assert schemas["Row"]["items"][:2] == [
        {"const": "row", "type": "string"},
        {"type": "integer", "exclusiveMinimum": 0, "description": "Without tax"},
    ]


@pytest.mark.full
def test_a_dataclass_does_not_import_msgspec(tmp_path):
    program = (
        "import dataclasses, sys, reliamq; Order = dataclasses.make_dataclass('Order', [('number', int)]);"
        "topic = reliamq.Topic('orders', Order); print(topic.decode(topic.message(Order(1))), 'msgspec' in sys.modules)"
    )

    assert python(tmp_path, "-c", program) == "Order(number=1) False\n"
