"""Protobuf, JsonSchema, Raw and custom serializers."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import astuple, dataclass, replace
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel

from reliamq import Reliamq, Topic, outbox
from reliamq.asyncapi import document_of
from reliamq.asyncapi.changes import breaking_changes
from reliamq.operations.bodies import show_body_offline
from reliamq.serializers import Avro, JsonSchema, Protobuf, Raw, subjects_of
from reliamq.spi import ConfigurationError, InvalidMessage, MissingExtra, Undecodable
from reliamq.testing import run
from tests.core.serializers.support import ORDER, Cancelled, Order, loaded, new_app, protobuf_classes, record
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

Placed = protobuf_classes()["shop.Placed"]
Paid = protobuf_classes()["shop.Paid"]
Tree = protobuf_classes()["shop.Tree"]
Money = protobuf_classes()["common.Money"]


@dataclass
class Point:
    x: str
    y: str


class Pipes:
    content_type = "text/x-pipes"

    def serialize(self, model: Any) -> bytes:
        return "|".join(astuple(model)).encode()

    def deserialize(self, body: bytes, model_class: type[Any]) -> Any:
        x, y = body.decode().split("|")
        return model_class(x, y)


class Pdf(bytes):
    pass


@pytest.mark.full
@pytest.mark.anyio
@pytest.mark.parametrize(
    ("model", "serializer"),
    [
        (Order(number=1), Avro(ORDER)),
        (Order(number=1), JsonSchema()),
        (Placed(number=2**63 - 1, total=Money(cents=5)), Protobuf()),
        (Placed(), Protobuf(registry=False)),
        (b"\xff\0", Raw()),
        (Pdf(b""), Raw("application/pdf")),
        (Point("1", "2"), Pipes()),
    ],
)
async def test_the_test_harness_passes_a_message_through_the_outbox(model: Any, serializer: Any) -> None:
    app = Reliamq()
    topic = app.topic("orders", type(model), key=lambda message: "same", serializer=serializer)
    handled = []

    async def handle(message: Any) -> None:
        handled.append(message)

    handle.__annotations__["message"] = type(model)
    app.handler(topic, group="billing", effects="repeatable")(handle)

    async with run(app) as stage:
        async with app.transaction() as session:
            outbox.add(session, topic, model)
        await stage.settled()

        assert handled == stage.published(topic) == [model]
        assert type(handled[0]) is type(model)


def test_protobuf_types_are_full_names_and_one_file_is_one_subject() -> None:
    topic = loaded(Placed, Paid, Paid.Receipt, key=lambda event: "same", serializer=Protobuf())
    ((subject, schema),) = subjects_of(topic)
    receipt = topic.message(Paid.Receipt())

    assert (subject, [reference.subject for reference in schema.references]) == ("orders-value", ["money.proto"])
    assert (receipt.type, receipt.body) == ("shop.Paid.Receipt", b"\0\0\0\0\x01\x04\x04\0")


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        (b"", "it is empty"),
        (b"\0\0\0\0\x01", "ends in the middle"),
        (b"\0\0\0\0\x01\xfe\xff\xff\xff\x0f", "message indexes; the limit is 100"),
        (b"\0\0\0\0\x01\x02\x01", "negative"),
        (b"\0\0\0\0\x01\0\x12\xff\xff\xff\xff\x07", "parsing"),
    ],
)
def test_a_malformed_protobuf_body_is_undecodable(body: bytes, reason: str) -> None:
    topic = loaded(Placed, serializer=Protobuf())

    with pytest.raises(Undecodable, match=reason):
        topic.decode(replace(topic.message(Placed()), body=body))


def test_a_protobuf_message_that_no_parser_accepts_is_refused() -> None:
    root = Tree()
    leaf = root
    for _ in range(150):
        leaf = leaf.child
    leaf.SetInParent()

    with pytest.raises(InvalidMessage, match=r"not a valid shop\.Tree"):
        loaded(Tree, serializer=Protobuf()).message(root)


def test_an_operator_sees_the_repeated_fields_of_protobuf() -> None:
    topic = loaded(Tree, serializer=Protobuf())
    shown = show_body_offline(topic.message(Tree(others=[Tree()], named={7: Tree()})), topic)
    empty = {"others": [], "named": {}}

    assert (json.loads(shown.text), shown.note) == ({"others": [empty], "named": {"7": empty}}, "")


def test_protobuf_is_parsed_from_json_lines() -> None:
    topic = Topic("orders", Placed, serializer=Protobuf())

    assert topic.parse(b'{"number": 1, "total": {"cents": "5"}}') == Placed(number=1, total=Money(cents=5))
    with pytest.raises(ValueError, match='no field named "amount"'):
        topic.parse(b'{"amount": 1}')


def test_json_schema_has_upcasts_and_reads_plain_json() -> None:
    topic = loaded(Order, serializer=JsonSchema())
    topic.upcast(Order)(lambda body: {**body, "number": body["number"] + 1})
    message = topic.message(Order(number=1))

    assert message.body == b'\0\0\0\0\x01{"number":1,"account":"ada"}'
    assert topic.decode(message).number == 2
    assert topic.decode(replace(message, body=b'{"number": 5}')).number == 6


def test_json_schema_keeps_the_checks_of_json() -> None:
    class Ratio(BaseModel):
        value: float

    with pytest.raises(InvalidMessage, match="NaN"):
        loaded(Ratio, serializer=JsonSchema()).message(Ratio(value=float("nan")))


def test_a_json_schema_is_named_by_its_title_and_has_the_references_it_uses() -> None:
    schema = {"title": "shop.Order", "properties": {"total": {"$ref": "money.json#/$defs/Money"}}}
    references = {"money.json": {"$defs": {"Money": {}}}, "unused.json": {}}
    topic = Topic("orders", Order, serializer=JsonSchema(schema, subject="record", references=references))

    ((subject, registered),) = subjects_of(topic)
    assert (subject, json.loads(registered.text)) == ("shop.Order", schema)
    assert [reference.name for reference in registered.references] == ["money.json"]


def test_a_custom_serializer_must_return_bytes_and_its_value_errors_are_permanent() -> None:
    class Text(Pipes):
        def serialize(self, model: Any) -> Any:
            return "1|2"

    topic = Topic("points", Point, serializer=Pipes())

    with pytest.raises(InvalidMessage, match="returned str, not bytes"):
        Topic("points", Point, serializer=Text()).message(Point("1", "2"))
    with pytest.raises(Undecodable, match="not a valid Point"):
        topic.decode(replace(topic.message(Point("1", "2")), body=b"1"))


@pytest.mark.parametrize(
    ("models", "serializer", "error"),
    [
        ([Placed], None, "other classes need serializer="),
        ([Order], Protobuf(), "classes that protoc generates"),
        ([Order], Protobuf, r"an instance, such as Protobuf\(\)"),
        ([Order], Raw(), "Raw needs bytes"),
        ([Order], "avro", "or have content_type, serialize and deserialize"),
        ([bytes], Raw("application/cloudevents+json"), "not of a CloudEvent"),
        ([Placed, Money], Protobuf(), 'subject="topic-record"'),
        ([Order, Cancelled], JsonSchema(), 'subject="topic-record"'),
    ],
)
def test_a_wrong_declaration_is_explained(models: list[type], serializer: Any, error: str) -> None:
    with pytest.raises(ConfigurationError, match=error):
        Topic("orders", *models, serializer=serializer)


@pytest.mark.parametrize(("model", "serializer"), [(Placed, Protobuf()), (bytes, Raw()), (Point, Pipes())])
def test_upcasts_are_refused_without_a_dict(model: type, serializer: Any) -> None:
    with pytest.raises(ConfigurationError, match="upcasts cannot be combined"):
        Topic("orders", model, serializer=serializer).upcast(model)(lambda body: body)


def test_asyncapi_describes_each_format_and_reports_a_change_of_format(tmp_path: Path) -> None:
    def document(order_serializer: Any) -> dict[str, Any]:
        app = new_app(tmp_path, None)
        app.topic("orders", Order, serializer=order_serializer)
        app.topic("placed", Placed, serializer=Protobuf())
        app.topic("files", bytes, serializer=Raw())
        return json.loads(json.dumps(document_of(app, title="shop")))

    with_avro = document(Avro(ORDER))
    channels = with_avro["channels"]
    payload = channels["orders"]["messages"]["Order"]["payload"]

    assert (payload["schema"]["name"], payload["schema"]["fields"]) == ("shop.Order", ORDER["fields"])
    assert "shop.proto" in channels["placed"]["messages"]["shop.Placed"]["payload"]["description"]
    assert channels["files"]["messages"]["bytes"]["contentType"] == "application/octet-stream"
    assert breaking_changes(with_avro, document(Avro(record("Order", number="long")))) == []
    assert breaking_changes(document(None), with_avro) == [
        "topic 'orders': type 'Order': its format changed from application/json to application/avro"
    ]


@pytest.mark.parametrize(
    ("module", "extra", "create"),
    [("fastavro", "avro", lambda: Avro(ORDER)), ("google.protobuf.message", "protobuf", Protobuf)],
)
def test_a_missing_extra_is_named(module: str, extra: str, create: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "reliamq.serializers.avro.schemas")
    monkeypatch.setitem(sys.modules, module, None)

    with pytest.raises(MissingExtra, match=rf"pip install 'reliamq\[{extra}\]'"):
        create()


@pytest.mark.full
def test_importing_the_package_loads_no_optional_library() -> None:
    code = "import sys, reliamq.serializers; print({'fastavro', 'google.protobuf', 'httpx'} & set(sys.modules))"

    output = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=PROGRAM_TIMEOUT_SECONDS)

    assert output.strip() == "set()"
