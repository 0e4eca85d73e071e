"""A generated JSON Schema is closed, so that it can gain optional fields. A subject that is open stays open."""

from __future__ import annotations

import json
from typing import Any

import jsonschema
import pytest
from pydantic import BaseModel, create_model, model_serializer
from typer.testing import CliRunner

from reliamq import Reliamq, sync
from reliamq.cli.commands import schemas
from reliamq.serializers import JsonSchema, subjects_of
from tests.core.schema_registry.support import Catalog, Consumer, framed, new_app
from tests.core.serializers.support import Order, loaded
from tests.support.scripted_registry import NO_SCHEMA, NO_SUBJECT, Answer, Request, ScriptedRegistry

OPEN_ORDER = json.dumps(Order.model_json_schema(mode="serialization"), sort_keys=True, separators=(",", ":"))
"""What reliamq 0.2 registers."""
WithNote = create_model("Order", __base__=Order, note=(str, ""))
WithoutAccount = create_model("Order", number=(int, ...))


class Subject:
    """The subject `orders-value`, with the rules that Confluent's registry applies to properties by default."""

    def __init__(self, server: ScriptedRegistry, monkeypatch: pytest.MonkeyPatch) -> None:
        self.versions: list[str] = []
        self.is_checked = True
        self._server = server
        self._monkeypatch = monkeypatch
        server.answers |= {
            "POST /subjects/orders-value": lambda request: self._version(request.body["schema"]),
            "POST /subjects/orders-value/versions": self._add,
            "POST /compatibility/subjects/orders-value/versions": self._check,
            "GET /subjects/orders-value/versions/latest": self._latest,
        }

    def _version(self, text: str) -> Answer:
        if text not in self.versions:
            return NO_SCHEMA
        number = self.versions.index(text) + 1
        return 200, {"id": number, "version": number, "schema": text}

    def _latest(self, _: Request) -> Answer:
        return self._version(self.versions[-1]) if self.versions else NO_SUBJECT

    def _add(self, request: Request) -> Answer:
        self.versions.append(request.body["schema"])
        return self._latest(request)

    def _check(self, request: Request) -> Answer:
        old = json.loads(self.versions[-1])
        new = json.loads(request.body["schema"])
        is_open = new.get("additionalProperties", True)
        if old.get("additionalProperties", True):
            is_compatible = is_open and new["properties"].keys() <= old["properties"].keys()
        else:
            is_compatible = is_open or new["properties"].keys() >= old["properties"].keys()
        return 200, {"is_compatible": is_compatible or not self.is_checked}

    def app(self, model: type, **options: Any) -> Reliamq:
        app = new_app(self._server)
        app.topic("orders", model, serializer=JsonSchema(**options))
        return app

    def register(self, model: type, **options: Any) -> str:
        self._monkeypatch.setattr(schemas, "load_app", lambda _: self.app(model, **options))
        done = CliRunner().invoke(schemas.commands, ["register", "shop:app"], catch_exceptions=False)
        return done.stdout.removeprefix("orders-value: ").strip()


@pytest.fixture
def subject(server: ScriptedRegistry, monkeypatch: pytest.MonkeyPatch) -> Subject:
    return Subject(server, monkeypatch)


def test_an_optional_field_can_be_added(subject: Subject) -> None:
    assert subject.register(Order) == "registered, id 1"
    assert subject.register(WithNote) == "registered, id 2"


def test_an_open_subject_keeps_working_and_stays_open(subject: Subject) -> None:
    subject.versions.append(OPEN_ORDER)
    app = subject.app(Order)
    sync.load_schemas(app)

    assert app.topics["orders"].message(Order(number=1)).body.startswith(framed(1, b"{"))
    assert subject.register(Order) == "unchanged, id 1"
    assert subject.register(WithoutAccount) == "registered, id 2"


def test_an_open_subject_can_be_closed_once(subject: Subject) -> None:
    subject.register(Order, closed=False)
    assert subject.versions == [OPEN_ORDER]

    subject.is_checked = False
    assert subject.register(Order, closed=True) == "registered, id 2"
    subject.is_checked = True
    assert subject.register(WithNote) == "registered, id 3"


class Extensible(BaseModel, extra="allow"):
    order: Order
    labels: dict[str, Any]


class Stamped(BaseModel):
    number: int

    @model_serializer(mode="wrap")
    def add_stamp(self, serialize):
        return {**serialize(self), "stamp": 1}


@pytest.mark.parametrize("value", [Extensible(order=Order(number=1), labels={"a": 1}, more=2), Stamped(number=1)])
def test_a_body_with_undeclared_properties_is_valid_by_its_schema(value: BaseModel) -> None:
    topic = loaded(type(value), serializer=JsonSchema())

    jsonschema.validate(json.loads(topic.message(value).body[5:]), json.loads(subjects_of(topic)[0][1].text))


def test_nested_models_are_closed_too() -> None:
    ((_, schema),) = subjects_of(loaded(Extensible, serializer=JsonSchema()))

    assert json.loads(schema.text)["$defs"]["Order"]["additionalProperties"] is False


@pytest.mark.anyio
async def test_a_schema_with_another_title_is_reported(
    server: ScriptedRegistry, caplog: pytest.LogCaptureFixture
) -> None:
    Catalog(server).add(1, "orders-value", "JSON", '{"title": "Refund"}')

    await Consumer(server, Order, serializer=JsonSchema()).consume(framed(1, b'{"number": 1}'))

    assert "schema 1 has the title 'Refund', but its messages are read as Order" in caplog.text
