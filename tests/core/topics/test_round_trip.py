"""A model survives a round trip unchanged, or is refused before anything is stored."""

from __future__ import annotations

import math
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Annotated, Any

import pytest
from pydantic import (
    AliasChoices,
    BaseModel,
    ConfigDict,
    Field,
    Json,
    PlainSerializer,
    SecretStr,
    computed_field,
    field_serializer,
)
from pydantic.alias_generators import to_camel

from reliamq import InvalidMessage, Topic


class Optional(BaseModel):
    number: int
    voucher: str | None = Field(None, alias="voucherCode")


class Nested(BaseModel):
    orders: list[Optional]
    first: Optional | None = None


class Required(BaseModel):
    number: int = Field(alias="orderNumber")


class RequiredInside(BaseModel):
    order: Required


class Camel(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True, serialize_by_alias=True)
    order_number: int
    voucher_code: str | None = None


class Choices(BaseModel):
    number: int | None = Field(None, validation_alias=AliasChoices("no", "nr"), serialization_alias="number")


class InAndOut(BaseModel):
    number: int = Field(validation_alias="in", serialization_alias="out")


class Swapped(BaseModel):
    first: int | None = Field(None, alias="second")
    second: int | None = Field(None, alias="first")


class Packed(BaseModel):
    payload: Json[list[int]]


class Computed(BaseModel):
    model_config = ConfigDict(extra="forbid")
    net: int

    @computed_field  # type: ignore[prop-decorator]
    @property
    def gross(self) -> int:
        return self.net * 2


class Revealed(BaseModel):
    token: SecretStr

    @field_serializer("token", when_used="json")
    def reveal(self, token: SecretStr) -> str:
        return token.get_secret_value()


class Rounded(BaseModel):
    amount: Annotated[float, PlainSerializer(lambda amount: round(amount, 2))]


class Payment(BaseModel):
    amount: int


class Card(Payment):
    number: str


class Cash(Payment):
    """Has no more fields than its base."""


class Order(BaseModel):
    payment: Payment


class Either(BaseModel):
    payment: Card | Order


class Secret(BaseModel):
    account: str
    token: SecretStr | None = None


class Deferred(BaseModel):
    model_config = ConfigDict(defer_build=True)
    token: SecretStr


class Measured(BaseModel):
    value: float
    note: str | None = None


class Series(BaseModel):
    values: list[float | None]
    more: dict[str, Any] = {}


class Hidden(BaseModel):
    number: int
    note: str = Field("", exclude=True)


class HiddenAndRequired(BaseModel):
    note: str = Field(exclude=True)


class Binary(BaseModel):
    model_config = ConfigDict(ser_json_bytes="base64")
    data: bytes


class Legacy(BaseModel):
    at: Annotated[datetime, PlainSerializer(lambda at: at.strftime("%d.%m.%Y"))]


@dataclass
class Point:
    x: int


@dataclass
class Point2d(Point):
    y: int


class Place(BaseModel):
    point: Point


NOW = datetime(2026, 1, 2, tzinfo=UTC)


@pytest.mark.parametrize(
    "model",
    [
        Optional(number=1, voucherCode="SAVE20"),
        Nested(orders=[Optional(number=1, voucherCode="SAVE20")], first=Optional(number=2, voucherCode="x")),
        RequiredInside(order=Required(orderNumber=3)),
        Camel(order_number=1, voucher_code="null"),
        Choices(nr=3),
        InAndOut(**{"in": 3}),
        Swapped(first=1, second=2),
        Packed(payload="[1, 2]"),
        Computed(net=3),
        Revealed(token=SecretStr("tok-123")),
        Either(payment=Card(amount=1, number="4")),
        Order(payment=Payment(amount=1)),
        Secret(account="ada"),
        Measured(value=1.5),
        Measured(value=1.5, note="null"),
        Series(values=[1.5, None], more={"a": [None]}),
        Hidden(number=1),
        Place(point=Point(1)),
    ],
    ids=repr,
)
def test_every_value_arrives(model: BaseModel) -> None:
    topic = Topic("models", type(model))
    for _ in range(2):  # the second call uses the cached checks
        assert topic.decode(topic.message(model)) == model


@pytest.mark.parametrize(
    ("model", "field"),
    [
        (Secret(account="ada", token=SecretStr("tok-123")), "token"),
        (Deferred.model_construct(token=SecretStr("tok-123")), "token"),
        (Measured(value=math.nan), "value"),
        (Measured(value=math.inf, note="null"), "value"),
        (Series(values=[1.0, -math.inf]), "values.1"),
        (Series(values=[], more={"a": {"b": math.nan}}), "more.0.0"),
        (Hidden(number=1, note="kept inside"), "note"),
        (HiddenAndRequired(note="never sent"), "note"),
        (Order(payment=Card(amount=1, number="4")), "payment.number"),
        (Place(point=Point2d(1, 2)), "point.y"),
        (Binary(data=b"abc"), "data"),
        (Legacy(at=NOW), "at"),
    ],
    ids=repr,
)
def test_a_value_that_would_be_lost_is_refused_with_the_name_of_its_field(model: BaseModel, field: str) -> None:
    topic = Topic("models", type(model))
    for _ in range(2):
        with pytest.raises(InvalidMessage, match=f"it is not a valid {type(model).__name__}: field '{field}'"):
            topic.message(model)


def test_a_nan_is_detected_after_valid_messages() -> None:
    topic = Topic("measured", Measured)
    for note in ("a", None, "null"):
        topic.message(Measured(value=1.5, note=note))
        with pytest.raises(InvalidMessage, match=r"field 'value': .* \(JSON has no NaN and no infinity\)"):
            topic.message(Measured(value=math.nan, note=note))


def test_a_field_serializer_may_change_a_value() -> None:
    topic = Topic("rounded", Rounded)

    assert topic.decode(topic.message(Rounded(amount=1.234))) == Rounded(amount=1.23)
    assert topic.message(Rounded(amount=1.234)).body == b'{"amount":1.23}'


def test_a_subclass_without_fields_of_its_own_is_written_as_its_base() -> None:
    topic = Topic("orders", Order)

    assert topic.decode(topic.message(Order(payment=Cash(amount=1)))) == Order(payment=Payment(amount=1))


@pytest.mark.parametrize(
    ("model", "body"),
    [
        (Optional(number=1, voucherCode="a"), b'{"number":1,"voucher":"a"}'),
        (Required(orderNumber=1), b'{"orderNumber":1}'),
        (Camel(order_number=1, voucher_code="a"), b'{"orderNumber":1,"voucherCode":"a"}'),
    ],
)
def test_json_field_names_stay_compatible_with_external_consumers(model: BaseModel, body: bytes) -> None:
    assert Topic("models", type(model)).message(model).body == body


@pytest.mark.parametrize("name", ["voucher", "voucherCode"])
def test_a_field_is_read_under_its_name_and_under_its_alias(name: str) -> None:
    read = Topic("orders", Optional).parse(f'{{"number":1,"{name}":"a"}}'.encode())

    assert read == Optional(number=1, voucherCode="a")


@pytest.mark.parametrize("line", ['{"value":NaN}', '{"value":1e400}', '{"value":-Infinity}'])
def test_an_input_line_with_a_non_finite_number_is_refused(line: str) -> None:
    topic = Topic("measured", Measured)

    with pytest.raises(InvalidMessage, match="field 'value'"):
        topic.message(topic.parse(line.encode()))
