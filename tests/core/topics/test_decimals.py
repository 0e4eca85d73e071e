"""JSON numbers reach Decimal fields with all their digits."""

from __future__ import annotations

import json
from copy import deepcopy
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple

import pytest
from pydantic import (
    AliasChoices,
    AliasPath,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    Json,
    PlainValidator,
    RootModel,
    create_model,
    model_validator,
)
from typing_extensions import TypedDict

from reliamq import CloudEvents, Message, Plain, Reliamq, Topic
from reliamq.cli.proving.scenario import load_body
from reliamq.spi import Undecodable
from reliamq.testing import run

AMOUNT = "92233720368547758.07"


class Transfer(BaseModel):
    amount: Decimal


class Estimate(BaseModel):
    kind: Literal["estimate"]
    amount: float


class Payment(BaseModel):
    kind: Literal["payment"]
    amount: Decimal


class Account(BaseModel):
    balance: Decimal = Decimal(0)
    children: list[Account] = []


@dataclass
class Line:
    amount: Decimal


class Row(TypedDict):
    amount: Decimal


class Pair(NamedTuple):
    name: str
    amount: Decimal


def raw_message(body: str, message_type: str = "") -> Message:
    return Message("transfers", body.encode(), "1", message_type, "/bank", datetime.now(UTC))


def decode(model: type[BaseModel], body: str) -> Any:
    return Topic("transfers", model, external=Plain()).decode(raw_message(body))


@pytest.mark.parametrize(
    "number", [AMOUNT, "19.90", "20.0", "-0.10", "1e-400", "1E+400", "9223372036854775807e-2", "7"]
)
def test_a_number_keeps_its_digits(number: str) -> None:
    assert str(decode(Transfer, f'{{"amount": {number}}}').amount) == str(Decimal(number))


@pytest.mark.parametrize(
    ("annotation", "template"),
    [
        (Decimal | None, "N"),
        (int | Decimal, "N"),
        (Decimal | list[Decimal], "N"),
        (Annotated[Decimal, Field(max_digits=19, decimal_places=2, strict=True)], "N"),
        (Annotated[Decimal, BeforeValidator(lambda value: value)], "N"),
        (Annotated[Decimal, PlainValidator(lambda value: Decimal(str(value)))], "N"),
        (list[Decimal], "[1, N]"),
        (frozenset[Decimal], "[N]"),
        (tuple[float, Decimal], "[1.0, N]"),
        (tuple[Decimal, ...], "[1, 2, N]"),
        (dict[str, list[Transfer]], '{"a": [{"amount": N}]}'),
        (Account, '{"children": [{"children": [{"balance": N}]}]}'),
        (Line, '{"amount": N}'),
        (Row, '{"amount": N}'),
        (Pair, '["ada", N]'),
        (RootModel[list[Decimal]], "[N]"),
        (Json[Transfer], r'"{\"amount\": N}"'),
        (Estimate | Payment, '{"kind": "payment", "amount": N}'),
        (Annotated[Estimate | Payment, Field(discriminator="kind")], '{"kind": "payment", "amount": N}'),
    ],
)
def test_a_decimal_is_found_in_any_field(annotation: Any, template: str) -> None:
    model = create_model("Outer", value=(annotation, ...))

    decoded = decode(model, f'{{"value": {template.replace("N", AMOUNT)}}}')

    assert f"Decimal('{AMOUNT}')" in repr(decoded)


@pytest.mark.parametrize("name", ["metadata", "default", "expected", "type", "ref"])
def test_a_field_may_have_the_name_of_a_schema_key(name: str) -> None:
    model = create_model("Named", **{name: (Decimal, ...)})

    assert getattr(decode(model, f'{{"{name}": {AMOUNT}}}'), name) == Decimal(AMOUNT)


def test_a_model_may_be_built_on_first_use() -> None:
    class Deferred(Transfer, defer_build=True):
        pass

    assert decode(Deferred, f'{{"amount": {AMOUNT}}}').amount == Decimal(AMOUNT)


def test_aliases_and_typed_extra_fields_keep_their_digits() -> None:
    class Aliased(BaseModel, extra="allow"):
        __pydantic_extra__: dict[str, Decimal]
        net: Decimal = Field(alias="Net")
        gross: Decimal = Field(validation_alias=AliasChoices("Gross", AliasPath("sums", -1)))

    decoded = decode(Aliased, f'{{"Net": {AMOUNT}, "sums": [1, {AMOUNT}], "tip": {AMOUNT}}}')

    assert (decoded.net, decoded.gross, decoded.tip) == (Decimal(AMOUNT),) * 3


def test_other_fields_are_validated_as_json() -> None:
    class Mixed(BaseModel):
        model_config = ConfigDict(strict=True)
        amounts: tuple[Decimal, Decimal]
        ratio: float
        anything: Any
        text: str
        at: datetime

    body = f"""{{"amounts": [{AMOUNT}, 92233720368547758.08], "ratio": {AMOUNT}, "anything": [1.50],
        "text": "é \\" 1.50, ", "at": "2026-03-04T00:00:00Z"}}"""

    decoded = decode(Mixed, body)

    assert decoded.amounts == (Decimal(AMOUNT), Decimal("92233720368547758.08"))
    assert (decoded.ratio, decoded.anything, decoded.text) == (float(AMOUNT), [1.5], 'é " 1.50, ')


def test_constraints_apply_to_the_digits_that_were_sent() -> None:
    class Price(BaseModel):
        amount: Decimal = Field(decimal_places=2)

    with pytest.raises(Undecodable, match="2 decimal places"):
        decode(Price, '{"amount": 1.0000000000000000001}')


def test_a_validator_that_moves_a_number_keeps_its_digits() -> None:
    class Unwrapped(Transfer):
        @model_validator(mode="before")
        @classmethod
        def unwrap(cls, body: Any) -> Any:
            return body["payload"]

    assert decode(Unwrapped, f'{{"payload": {{"amount": {AMOUNT}}}}}').amount == Decimal(AMOUNT)


def test_a_number_that_cannot_be_read_exactly_is_refused() -> None:
    class Ambiguous(BaseModel):
        amount: str | Decimal

    assert decode(Ambiguous, '{"amount": 1.50}').amount == Decimal("1.5")
    with pytest.raises(Undecodable, match="field 'amount': the number would be rounded"):
        decode(Ambiguous, f'{{"amount": {AMOUNT}}}')


def test_a_structured_event_keeps_its_digits() -> None:
    topic = Topic("transfers", Transfer, external=CloudEvents())
    attributes = json.dumps({"specversion": "1.0", "id": "1", "source": "/bank", "type": "Transfer"})
    event = raw_message(f'{attributes[:-1]}, "data": {{"amount": {AMOUNT}}}}}')

    assert topic.decode(event).amount == Decimal(AMOUNT)


def test_an_upcast_gets_floats_that_keep_their_digits() -> None:
    class Split(Transfer):
        doubled: Decimal
        ratio: float

    topic = Topic("transfers", Split)

    @topic.upcast(Split)
    def rename(body: dict[str, Any]) -> dict[str, Any]:
        body = deepcopy(body)
        return {"amount": body["sum"], "doubled": Decimal(str(body["sum"])) * 2, "ratio": body["ratio"] * 0.5}

    decoded = topic.decode(raw_message(f'{{"sum": {AMOUNT}, "ratio": 1.50}}', "Split"))

    assert decoded == Split(amount=Decimal(AMOUNT), doubled=Decimal(AMOUNT) * 2, ratio=0.75)


@pytest.mark.anyio
async def test_a_handler_receives_all_digits() -> None:
    app = Reliamq()
    transfers = app.topic("transfers", Transfer, external=Plain())
    received = []

    @app.handler(transfers, group="ledger", effects="repeatable")
    async def book(transfer: Transfer) -> None:
        received.append(transfer.amount)

    async with run(app) as stage:
        message = transfers.message(Transfer(amount=Decimal(0)))
        await app.publish(replace(message, body=f'{{"amount": {AMOUNT}}}'.encode("utf-16")))
        await stage.settled()

    assert received == [Decimal(AMOUNT)]


def test_a_proof_keeps_the_digits_of_its_input() -> None:
    assert load_body(f'{{"amount": {AMOUNT}, "ratio": 1.50}}'.encode()) == {"amount": AMOUNT, "ratio": 1.5}
