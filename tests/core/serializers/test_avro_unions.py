"""A union arrives as the branch that was written."""

from __future__ import annotations

from dataclasses import make_dataclass
from enum import Enum
from typing import Annotated, Any, Literal, Self

import pytest
from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, RootModel, create_model, model_validator

from reliamq.serializers import Avro
from reliamq.spi import Undecodable
from tests.core.serializers.avro_support import Consumer, read_field
from tests.core.serializers.support import avro_body, loaded, record

pytestmark = pytest.mark.anyio
FROZEN = record("Frozen", account="string", reason=(["null", "string"], None))
CLOSED = record("Closed", account="string")
UNION = [FROZEN, CLOSED]
WRITTEN = ("shop.Closed", {"account": "a"})


class Frozen(BaseModel):
    account: str
    reason: str | None = None


class Closed(BaseModel):
    account: str


def with_account(name: str, **fields: Any) -> Any:
    return create_model(name, account=(str, ...), **fields)


EXPECTED = Closed(account="a")
Ended = with_account("Ended")
Titled = with_account("Titled", __config__=ConfigDict(title="Closed"))
ClosedData: Any = make_dataclass("Closed", [("account", str)])
Event = RootModel[Frozen | Closed]


@pytest.mark.full
@pytest.mark.parametrize("upcast", [False, True])
@pytest.mark.parametrize(
    ("annotation", "schema", "datum", "value"),
    [
        (Frozen | Closed, UNION, WRITTEN, EXPECTED),
        (Frozen | Closed | None, ["null", *UNION], WRITTEN, EXPECTED),
        (list[Frozen | Closed], {"type": "array", "items": UNION}, [WRITTEN], [EXPECTED]),
        (dict[str, Frozen | Closed], {"type": "map", "values": UNION}, {"k": WRITTEN}, {"k": EXPECTED}),
        (Annotated[Frozen | Closed, Field(union_mode="left_to_right")], UNION, WRITTEN, EXPECTED),
        (Annotated[Frozen | Closed, BeforeValidator(lambda it: it)], UNION, WRITTEN, EXPECTED),
        (Annotated[Closed | Frozen, BeforeValidator(lambda it: {**it})], UNION, WRITTEN, EXPECTED),
        (dict[str, str] | Closed, [{"type": "map", "values": "string"}, CLOSED], WRITTEN, EXPECTED),
        (Event, UNION, WRITTEN, Event(EXPECTED)),
        (Frozen | ClosedData, UNION, WRITTEN, ClosedData("a")),
        (with_account("Held", reason=(str, "")) | Ended, UNION, WRITTEN, Ended(account="a")),
        (Ended | Titled, UNION, WRITTEN, Titled(account="a")),
        (Any, UNION, WRITTEN, {"account": "a"}),
    ],
)
async def test_a_record_arrives_as_its_class(
    annotation: Any, schema: Any, datum: Any, value: Any, upcast: bool
) -> None:
    received = await read_field(annotation, schema, datum, upcast=upcast)

    assert (received, type(received)) == (value, type(value))


async def test_a_record_from_before_the_union_keeps_its_class_through_an_upcast() -> None:
    assert await read_field(Frozen | Closed, CLOSED, {"account": "a"}, UNION, upcast=True) == EXPECTED


async def test_a_union_at_the_top_selects_the_model() -> None:
    assert await Consumer({Frozen: FROZEN, Closed: CLOSED}).read(UNION, WRITTEN) == EXPECTED


@pytest.mark.parametrize(
    ("annotation", "reason"),
    [
        (Annotated[Frozen | Closed, BeforeValidator(lambda it: {**it})], "a validator fails on its decoded form"),
        (Frozen | None, "'value' is the record Closed, which has no class"),
        (Ended | with_account("Held"), "'value' fits the classes Ended and Held"),
        (with_account("Held", days=(int, 0)) | create_model("Gone", account=(int, ...)), "'value.account'"),
        (Frozen | with_account("Closed", at=(int, ...)), "'value.at': Field required"),
        (
            Annotated[
                with_account("Frozen", __config__=ConfigDict(from_attributes=True)) | Closed,
                Field(union_mode="left_to_right"),
            ],
            "needs a discriminator",
        ),
    ],
)
async def test_a_record_never_falls_back_to_another_class(annotation: Any, reason: str) -> None:
    with pytest.raises(Undecodable, match=reason):
        await read_field(annotation, UNION, WRITTEN)


@pytest.mark.parametrize("discriminator", [None, "kind"])
async def test_a_literal_field_outranks_the_name(discriminator: str | None) -> None:
    first = with_account("Closed", kind=(Literal["first"], ...))
    second = with_account("Other", kind=(Literal["second"], ...))
    schema = [FROZEN, record("Closed", account="string", kind="string")]
    annotation: Any = Annotated[first | second, Field(discriminator=discriminator)]

    assert type(await read_field(annotation, schema, ("shop.Closed", {"account": "a", "kind": "second"}))) is second


async def test_the_validators_of_a_member_apply_once() -> None:
    class Closed(BaseModel):
        account: str

        @model_validator(mode="after")
        def mark(self) -> Self:
            self.account += "!"
            return self

    assert (await read_field(Frozen | Closed, UNION, WRITTEN)).account == "a!"


async def test_a_long_is_not_promoted_to_an_earlier_double() -> None:
    assert await read_field(int | float, "long", 2**53 + 1, ["double", "long"]) == 2**53 + 1


def test_the_class_selects_the_branch_that_is_written() -> None:
    card: Any = Enum("Card", {"LOST": "LOST"})
    parcel: Any = Enum("Parcel", {"LOST": "LOST"})
    enums = [{"type": "enum", "name": name, "symbols": ["LOST"]} for name in ("Card", "Parcel")]
    schema = record("Row", event=[{"type": "map", "values": "string"}, *UNION], state=enums)
    model = create_model("Row", event=(Frozen | Closed, ...), state=(card | parcel, ...))
    topic = loaded(model, serializer=Avro(schema))
    row = model(event=EXPECTED, state=parcel.LOST)

    assert topic.message(row).body == avro_body(1, schema, {"event": WRITTEN, "state": ("shop.Parcel", "LOST")})
    assert topic.decode(topic.message(row)) == row


async def test_a_generic_class_arrives_with_the_type_that_was_written() -> None:
    class Box[T](BaseModel):
        content: T

    union = [record("Number", content="long"), record("Text", content="string")]

    assert await read_field(Box[int] | Box[str], union, {"content": "1"}) == Box[str](content="1")


async def test_a_class_that_revalidates_instances_converts_its_fields_once() -> None:
    in_cents = Annotated[int, BeforeValidator(lambda euros: euros * 100)]
    paid: Any = create_model("Paid", amount=(in_cents, ...), __config__=ConfigDict(revalidate_instances="always"))

    received = await read_field(paid | Closed, [record("Paid", amount="long"), CLOSED], {"amount": 2})

    assert received.amount == 200
