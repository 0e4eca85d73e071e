"""Where JSON leaves pydantic to guess, a message is refused or reported."""

from __future__ import annotations

from dataclasses import make_dataclass, replace
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Literal, NamedTuple

import pytest
from pydantic import (
    AliasPath,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    Json,
    JsonValue,
    computed_field,
    create_model,
)

from reliamq import Delivery, InvalidMessage, Plain, Topic

Frozen: Any = make_dataclass("Frozen", [("account", str)])
Closed: Any = make_dataclass("Closed", [("account", str)])
Payment: Any = create_model("Payment", __config__=ConfigDict(frozen=True))
Refund: Any = create_model("Refund", __base__=Payment)
Card: Any = Enum("Card", "LOST")
Parcel: Any = Enum("Parcel", "LOST")


def read_twice(body: bytes, external: Plain | None = None, **fields: Any) -> None:
    topic = Topic("rows", create_model("Row", **fields), external=external)
    for _ in range(2):
        topic.decode(replace(Delivery().message, type="Row", body=body))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Frozen | Closed, Closed("a")),
        (Payment | Refund, Refund()),
        (dict[str, Frozen | Closed], {"a": Frozen("a"), "b": Closed("a")}),
        (set[Payment | Refund], {Refund()}),
        (Card | Parcel, Parcel.LOST),
    ],
)
def test_a_member_that_would_arrive_as_another_class_is_refused(annotation: Any, value: Any) -> None:
    model = create_model("Row", value=(annotation, ...))

    with pytest.raises(InvalidMessage, match=r"field 'value'.*give the union a discriminator"):
        Topic("rows", model).message(model(value=value))


def test_a_scalar_that_arrives_as_another_type_is_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    model = create_model("Row", value=(str | Decimal, ...))
    topic = Topic("rows", model)
    for value in ("text", Decimal(1), Decimal(2)):
        topic.message(model(value=value))

    assert caplog.text.count("field 'value' of Row: a Decimal arrives as a str") == 1


@pytest.mark.parametrize("annotation", [datetime, date, time, timedelta | None])
def test_a_time_without_a_unit_is_reported_once(annotation: Any, caplog: pytest.LogCaptureFixture) -> None:
    read_twice(b'{"at": {"secret": [0]}}', Plain(), at=(dict[str, list[annotation]], ...))

    assert caplog.text.count("field 'at.*.*' of Row receives a number without a unit") == 1


def test_a_renamed_field_with_a_default_is_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    read_twice(b'{"amount": 2500}', cents=(int, 0))

    assert caplog.text.count("field 'cents' of Row gets its default") == 1


def test_an_external_object_that_fits_several_classes_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    held: Any = create_model("Held", account=(str, ...), days=(int, ...))
    body = b'{"first": {"account": "a"}, "second": {"account": "a"}}'
    read_twice(body, Plain(), first=(held | Closed, ...), second=(Frozen | Closed, ...))

    (warning,) = caplog.messages
    assert "field 'second' of Row receives an object whose fields fit several classes" in warning


def test_nothing_is_reported_without_a_guess(caplog: pytest.LogCaptureFixture) -> None:
    read_twice(b'{"at": "PT1S"}', at=(timedelta, ...), added=(int, 0))
    read_twice(b'{"at": 1, "removed": 1}', at=(Annotated[timedelta, BeforeValidator(timedelta)], ...))
    read_twice(b'{"amount": 1}', cents=(int, Field(0, validation_alias="amount")))
    read_twice(b'{"unused": 1}', Plain(), optional=(int, 0))

    assert caplog.text == ""


class Pair(NamedTuple):
    first: int


class Negate(BaseModel):
    operator: Literal["-"]
    operand: Annotated[Negate | Invert, Field(discriminator="operator")] | None


class Invert(BaseModel):
    operator: Literal["~"]
    operand: Annotated[Negate | Invert, Field(discriminator="operator")] | None


def test_recursive_and_unusual_models_are_checked_without_a_report(caplog: pytest.LogCaptureFixture) -> None:
    read_twice(b'{"tree":' + b'{"operator":"-","operand":' * 150 + b"null" + b"}" * 151, tree=(Negate, ...))
    read_twice(
        b'{"pairs": [[1],{"first":1}], "any": {"a": [1]}, "text": "[1]", "path": [{"a": 1}], "data": {"account": ""}}',
        pairs=(tuple[Pair, ...], ...),
        any=(JsonValue, ...),
        text=(Json[list[int]], ...),
        deep=(int, Field(validation_alias=AliasPath("path", 0, "a"))),
        data=(Frozen, ...),
    )

    assert caplog.text == ""


def test_computed_fields_and_declared_seconds_are_not_reported(caplog: pytest.LogCaptureFixture) -> None:
    class Call(BaseModel, ser_json_timedelta="float"):
        length: timedelta
        added: int = 0

        @computed_field(alias="isFree")
        def is_free(self) -> bool:
            return not self.length

    read_twice(b'{"call": {"length": 1.5, "isFree": false}}', call=(Call, ...))

    assert caplog.text == ""
