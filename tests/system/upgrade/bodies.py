"""Models as people write them, whose messages the released version delivers whole.

``python -m tests.system.upgrade.bodies`` reads another version's bodies from its input and prints what it finds
in them, and its own bodies.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, ClassVar, Literal, NamedTuple
from uuid import UUID

from pydantic import (
    AliasChoices,
    BaseModel,
    ConfigDict,
    Field,
    PrivateAttr,
    RootModel,
    TypeAdapter,
    computed_field,
    field_serializer,
    field_validator,
)
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from reliamq.topics import Topic

__all__ = ["MODELS", "read_all", "write_all"]


class Colour(Enum):
    RED = "red"


class Place(NamedTuple):
    row: int
    seat: int


class Size(TypedDict):
    width: int


@dataclass
class Weight:
    grams: int


class Line(BaseModel):
    article: str
    price: Decimal


class Everything(BaseModel):
    number: int
    share: float
    price: Decimal
    name: str
    raw: bytes
    key: UUID
    at: datetime
    day: date
    clock: time
    took: timedelta
    colour: Colour
    state: Literal["open", "closed"]
    maybe: int | None
    either: int | str
    anything: Any
    tags: set[str]
    pair: tuple[int, str]
    place: Place
    size: Size
    weight: Weight
    counts: dict[int, str]
    lines: list[Line]
    left_out: str = "default"


class CamelCase(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True)
    order_number: int
    paid_at: datetime | None = None
    lines_by_name: dict[str, Line] = {}


class ByAlias(BaseModel):
    number: int = Field(alias="orderNumber")


class SerializedByAlias(BaseModel):
    model_config = ConfigDict(serialize_by_alias=True)
    number: int = Field(alias="orderNumber")
    note: str = Field("", alias="orderNote")


class Choices(BaseModel):
    model_config = ConfigDict(populate_by_name=True)
    number: int = Field(validation_alias=AliasChoices("nr", "no"))


class Computed(BaseModel):
    net: int

    @computed_field
    def gross(self) -> int:
        return self.net * 2


class Card(BaseModel):
    kind: Literal["card"] = "card"
    digits: str


class Cash(BaseModel):
    kind: Literal["cash"] = "cash"


class Payment(BaseModel):
    means: Annotated[Card | Cash, Field(discriminator="kind")]
    others: list[Card | Cash] = []


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")
    number: int


class Strict(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True, frozen=True)
    number: int
    at: datetime


class Epoch(BaseModel):
    """Written in a form of its own, to the second."""

    at: datetime

    @field_serializer("at")
    def _to_seconds(self, at: datetime) -> int:
        return int(at.timestamp())

    @field_validator("at", mode="before")
    @classmethod
    def _from_seconds(cls, at: Any) -> Any:
        return datetime.fromtimestamp(at, UTC) if isinstance(at, int) else at


class Base64(BaseModel):
    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
    raw: bytes


class Numbers(RootModel[list[int]]):
    """No object, but a list."""


class Page[T](BaseModel):
    items: list[T]


class Named(BaseModel):
    __message_type__: ClassVar[str] = "shop.named.v1"
    number: int
    internal: str = Field("", exclude=True)
    _seen: bool = PrivateAttr(default=False)


NOON = TypeAdapter(datetime).validate_json('"2026-03-29T12:00:01.250000Z"')  # its time zone is written as pydantic's
EVERYTHING = Everything(
    number=1 << 62,
    share=0.1,
    price=Decimal("19.90"),
    name='Zoë ☕ "quoted" \n',
    raw=b"raw",
    key=UUID(int=7),
    at=NOON,
    day=NOON.date(),
    clock=NOON.time(),
    took=timedelta(days=1, milliseconds=5),
    colour=Colour.RED,
    state="open",
    maybe=None,
    either="1",
    anything={"list": [1, None, "x"]},
    tags={"new"},
    pair=(1, "one"),
    place=Place(3, 14),
    size={"width": 5},
    weight=Weight(10),
    counts={1: "one"},
    lines=[Line(article="tea", price=Decimal("2.50"))],
)
MODELS: tuple[BaseModel, ...] = (
    EVERYTHING,
    CamelCase(order_number=1, paid_at=NOON, lines_by_name={"a": EVERYTHING.lines[0]}),
    ByAlias(orderNumber=1),
    SerializedByAlias(orderNumber=1, orderNote="x"),
    Choices(nr=1),
    Computed(net=5),
    Payment(means=Cash(), others=[Card(digits="1")]),
    Open(number=1, more="x"),
    Strict(number=1, at=NOON),
    Epoch(at=datetime.fromtimestamp(1_774_785_601, UTC)),
    Base64(raw=b"\xff\x00"),
    Numbers([1, 2]),
    Page[int](items=[1]),
    Named(number=1),
)


def write_all() -> dict[str, str]:
    """By the name of a model's class, the body of its message."""
    return {type(model).__name__: Topic("t", type(model)).message(model).body.decode() for model in MODELS}


def read_all(bodies: Mapping[str, str]) -> dict[str, str]:
    """What is found in them, as ``repr`` shows it."""
    kinds = {type(model).__name__: type(model) for model in MODELS}
    return {name: repr(Topic("t", kinds[name]).parse(body.encode())) for name, body in bodies.items()}


if __name__ == "__main__":
    json.dump({"found": read_all(json.load(sys.stdin)), "written": write_all()}, sys.stdout)
