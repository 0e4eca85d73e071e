"""`reliamq asyncapi`: the document, and the detection of breaking changes."""

from __future__ import annotations

import json
import os
import subprocess
from datetime import datetime
from decimal import Decimal
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any, Literal
from uuid import UUID

import pytest
from pydantic import BaseModel, ConfigDict, Field, InstanceOf, computed_field, create_model

from reliamq import InBody, Plain, Reliamq, Settings, message
from reliamq.asyncapi import breaking_changes, document_of
from reliamq.asyncapi.compatibility import resolve
from tests.support.docs import commands, reliamq, titled
from tests.support.installing import node_modules, program


class Colour(StrEnum):
    RED = "red"


class Card(BaseModel):
    kind: Literal["card"]
    number: str


class Cash(BaseModel):
    kind: Literal["cash"]


class Page[T](BaseModel):
    items: list[T]


class Tree(BaseModel):
    children: list[Tree] = []


@message(type="shop/order placed: ü")
class Everything(BaseModel):
    id: UUID
    at: datetime
    amount: Annotated[Decimal, Field(gt=0)]
    colour: Colour | None = None
    pair: tuple[int, str]
    payment: Annotated[Card | Cash, Field(discriminator="kind")]
    page: Page[Card]
    tree: Tree
    anything: InstanceOf[int]
    counts: dict[str, int]


class Aliased(BaseModel):
    order_id: int = Field(alias="orderId")
    card: Card


def shop(*, reverse: bool = False) -> Reliamq:
    app = Reliamq(Settings())
    declared = [
        lambda: app.topic("orders", *[Everything, Aliased][:: -1 if reverse else 1]),
        lambda: app.topic("{tenant}:invoices#1", Card, external=Plain(id=InBody("number"))),
    ]
    for declare in declared[:: -1 if reverse else 1]:
        declare()

    @app.handler(app.topics["orders"], group="books:eu", effects="repeatable")
    async def book(order: Aliased) -> None: ...

    @app.handler(app.topics["{tenant}:invoices#1"], group="books", effects="repeatable")
    async def note(card: Card) -> None: ...

    return app


def test_the_document_lists_the_operations_and_the_published_field_names() -> None:
    app = shop()
    document = document_of(app, title="shop")
    operations = [
        (
            operation["action"],
            resolve(document, operation["channel"])["address"],
            [resolve(document, m)["name"] for m in operation["messages"]],
        )
        for operation in document["operations"].values()
    ]
    payload = resolve(document, document["channels"]["orders"]["messages"]["Aliased"]["payload"])
    published = app.topics["orders"].message(Aliased(orderId=1, card=Card(kind="card", number="1")))

    assert operations == [
        ("send", "orders", ["Aliased", "shop/order placed: ü"]),
        ("receive", "orders", ["Aliased"]),
        ("receive", "%7Btenant%7D:invoices%231", ["Card"]),
    ]
    assert list(payload["properties"]) == list(json.loads(published.body)) == ["orderId", "card"]


def test_the_order_of_declarations_changes_nothing() -> None:
    document, other = (document_of(shop(reverse=reverse), title="shop") for reverse in (False, True))

    assert json.dumps(document) == json.dumps(other)
    assert breaking_changes(json.loads(json.dumps(document)), other) == []


@pytest.mark.soak
def test_the_parser_of_the_specification_finds_no_error(tmp_path: Path) -> None:
    """An invalid document shows that the parser can report errors."""
    script = """
        const { Parser } = require("@asyncapi/parser");
        new Parser().validate(require("fs").readFileSync(0, "utf8"))
            .then(found => found.filter(issue => issue.severity === 0).map(issue => issue.message))
            .then(errors => console.log(JSON.stringify(errors)));
    """
    variables = os.environ | {"NODE_PATH": str(node_modules("@asyncapi/parser", "3.4.0"))}

    def errors(document: object) -> list[str]:
        command = [program("node", "node"), "-e", script]
        done = subprocess.run(command, input=json.dumps(document), env=variables, capture_output=True, text=True)
        return json.loads(done.stdout or json.dumps([done.stderr]))

    document = document_of(shop(), title="shop")
    assert errors(document) == errors(document_of(Reliamq(Settings()), title="empty")) == []
    document["components"]["schemas"]["Card"]["type"] = "card"
    assert errors(document) != []


def version(*, handles: bool = False, extra: Any = "ignore", **fields: Any) -> dict[str, Any]:
    app = Reliamq(Settings())
    model = create_model("Order", __config__=ConfigDict(extra=extra), **fields)
    orders = app.topic("orders", model)

    async def take(order: Any) -> None: ...

    take.__annotations__["order"] = model
    if handles:
        app.handler(orders, group="g", effects="repeatable")(take)
    return document_of(app, title="shop")


def changes(old: dict[str, Any], new: dict[str, Any]) -> list[str]:
    return [line.removeprefix("topic 'orders': type 'Order': ") for line in breaking_changes(old, new)]


@pytest.mark.full
@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (int, str, "'a' may be string, where integer is expected"),
        (int, float, "'a' may be number, where integer is expected"),
        (int, int | None, "'a' may be null, where integer is expected"),
        (int, Any, "'a' may be anything, where integer is expected"),
        (
            dict[Literal["x"], int],
            dict[Literal["x", "y"], int],
            """'a.(keys)' may be "y", where one of ["x"] is expected""",
        ),
        (Literal["x"], Literal["x", "y"], """'a' may be "y", where one of ["x"] is expected"""),
        (Colour, str, """'a' may have any value, where one of ["red"] is expected"""),
        (UUID, str, "'a' has format none, where uuid is expected"),
        (Annotated[int, Field(le=5)], Annotated[int, Field(le=6)], "'a' has maximum 6, where 5 is expected"),
        (list[int], list[str], "'a[]' may be string, where integer is expected"),
        (tuple[int, str], tuple[int, int], "'a[]' may be integer, where string is expected"),
        (dict[str, int], dict[str, str], "'a.*' may be string, where integer is expected"),
        (Page[int] | None, Page[str] | None, "'a.items[]' may be string, where integer is expected"),
        (Card, create_model("Card", kind=Literal["card"]), "'a.number' is required, and is missing"),
        (Cash, Card | Cash, """'a.kind' may be "card", where one of ["cash"] is expected"""),
    ],
)
def test_a_field_that_allows_more_breaks_old_consumers_and_one_that_allows_less_does_not(
    old: Any, new: Any, expected: str
) -> None:
    assert changes(version(a=old), version(a=new)) == [f"for old consumers, field {expected}"]
    if not {old, new} & {str, list[str], tuple[int, int], dict[str, str], Page[str] | None} or old in (Colour, UUID):
        assert changes(version(a=new), version(a=old)) == []


def test_a_new_field_breaks_consumers_that_forbid_it_and_pending_messages_if_it_is_required() -> None:
    assert changes(version(a=int), version(a=int, b=int)) == []
    assert changes(version(a=int, handles=True), version(a=int, b=(int, 0), handles=True)) == []
    assert changes(version(a=int, extra="forbid"), version(a=int, b=int)) == [
        "for old consumers, field 'b' is present, but additional fields are forbidden"
    ]
    assert changes(version(a=int, handles=True), version(a=int, b=int, handles=True)) == [
        "in pending messages, field 'b' is required, and is missing; add an upcast"
    ]


def test_a_new_default_and_a_computed_field_break_nothing() -> None:
    class Summed(BaseModel):
        limit: float = float("inf")

        @computed_field
        def total(self) -> int:
            return 1

    new = version(a=(int, 0), b=Summed, handles=True)

    assert changes(version(a=int, b=create_model("Summed"), handles=True), new) == []
    assert "Infinity" not in json.dumps(new)


@pytest.mark.full
def test_models_that_all_refer_to_one_another_are_compared_once_each() -> None:
    def cyclic(number: type) -> dict[str, Any]:
        fields: Any = {f"to{index}": (f"M{index} | None", None) for index in range(12)}
        models = {
            f"M{index}": create_model(f"M{index}", **fields, n=number if index == 11 else int) for index in range(12)
        }
        for model in models.values():
            model.model_rebuild(_types_namespace=models)
        return version(a=models["M0"])

    assert changes(cyclic(int), cyclic(int)) == []
    assert changes(cyclic(int), cyclic(str))[0].endswith("to11.n' may be string, where integer is expected")


def test_a_removed_topic_is_reported() -> None:
    assert changes(version(a=int), document_of(Reliamq(Settings()), title="shop")) == ["topic 'orders': it was removed"]


def test_the_commands_of_the_manual_report_its_breaking_changes(tmp_path: Path) -> None:
    """The file is UTF-16, as PowerShell writes it."""
    for name in ("before.py", "after.py"):
        (tmp_path / name).write_text(titled("guides/schema-evolution.md", name))
    write, compare = commands("guides/schema-evolution.md", "reliamq")
    (tmp_path / write[-1]).write_text(reliamq(tmp_path, *write[:-2]).stdout, "utf-16")

    changed = reliamq(tmp_path, *compare)
    same = reliamq(tmp_path, *write[:2], *compare[2:])

    assert (changed.returncode, same.returncode, same.stdout) == (1, 0, "")
    assert [line.split(",")[0] for line in changed.stdout.splitlines()] == [
        "topic 'orders': type 'OrderChanged': it is no longer published",
        "topic 'orders': type 'order-paid': it is new",
        "topic 'orders': type 'order-shipped': it is new",
    ]


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (None, "cannot be read: No such file"),
        ("asyncapi: 3.0.0", "pass the JSON"),
        ("[]", "is not a document"),
    ],
)
def test_an_unusable_old_document_is_reported(folder: Path, content: str | None, expected: str) -> None:
    if content is not None:
        (folder / "old.json").write_text(content)

    done = reliamq(folder, "asyncapi", "orders:app", "--diff", "old.json")

    assert (done.returncode, "old.json" in done.stderr, expected in done.stderr) == (2, True, True)
