"""`InBody` with aliases, and with messages that have no such field."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from pydantic import AliasPath, BaseModel, ConfigDict, Field
from pydantic.alias_generators import to_camel

from reliamq import Delivery, InBody, Message, Plain, Topic
from reliamq.serializers import Avro, JsonSchema, Protobuf, Raw
from reliamq.serializers.schema_registry.memory import MemoryRegistry
from reliamq.spi import Undecodable
from tests.core.serializers.support import ORDER, Order, new_app, protobuf_classes
from tests.core.topics.support import dead_letters_of
from tests.support.local_app import working
from tests.support.waiting import eventually

Paid = protobuf_classes()["shop.Paid"]


class Camel(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True)


class Meta(Camel):
    event_id: int


class Event(Camel):
    event_meta: Meta


def fetched(topic: Topic[Any], body: bytes, key: bytes | None = b"ada") -> Message:
    backend = topic.reader.for_backend()
    assert backend is not None
    return backend.read(replace(Delivery().message, body=body, id="0/17", type="", key=key))


@pytest.mark.parametrize("path", ["event_meta.event_id", "eventMeta.eventId"])
def test_a_field_is_found_by_its_name_or_its_alias(path: str) -> None:
    topic = Topic("events", Event, external=Plain(id=InBody(path), key=InBody(path)))

    for message in (fetched(topic, b'{"eventMeta":{"eventId":7}}'), topic.message(Event(event_meta=Meta(event_id=7)))):
        assert (message.id, message.key) == ("7", b"7")


@pytest.mark.parametrize(
    ("model", "serializer"), [(Order, None), (Order, Avro(ORDER)), (Order, JsonSchema()), (Paid, Protobuf())]
)
def test_a_tombstone_is_skipped_only_on_request(model: Any, serializer: Any) -> None:
    options: dict[str, Any] = {"serializer": serializer, "external": Plain(id=InBody("number"), key=InBody("account"))}
    skipping = Topic("orders", model, unknown="pass", **options)
    default = Topic("orders", model, **options)
    tombstone = fetched(skipping, b"")

    assert (tombstone.type, tombstone.id, tombstone.key) == ("reliamq.tombstone", "0/17", b"ada")
    assert fetched(skipping, b"", key=None).type == ""
    with pytest.raises(Undecodable, match="to skip tombstones"):
        default.decode(fetched(default, b""))


@pytest.mark.parametrize(("model", "serializer"), [(bytes, Raw()), (Paid, Protobuf(registry=False))])
def test_a_valid_empty_body_is_not_a_tombstone(model: Any, serializer: Any) -> None:
    topic = Topic("orders", model, serializer=serializer, external=Plain(), unknown="pass")

    assert topic.decode(fetched(topic, b"")) == model()


def test_only_a_skipped_type_needs_no_id() -> None:
    topic = Topic("orders", Order, external=Plain(type=InBody("kind"), id=InBody("number")), unknown="pass")

    assert fetched(topic, b'{"kind": "Heartbeat"}').type == "Heartbeat"
    with pytest.raises(Undecodable, match="it has no id"):
        topic.decode(fetched(topic, b'{"kind": "Order"}'))


@pytest.mark.anyio
async def test_a_worker_continues_after_a_tombstone_without_a_dead_letter(tmp_path: Path) -> None:
    app = new_app(tmp_path, MemoryRegistry())
    external = Plain(id=InBody("number"), key=InBody("account"))
    orders = app.topic("orders", Order, serializer=Avro(ORDER), external=external, unknown="pass")
    handled = []

    @app.handler(orders, group="billing", effects="repeatable")
    async def bill(order: Order) -> None:
        handled.append(order.number)

    async with working(app):
        await app.publish(replace(orders.message(Order(number=1)), type="", body=b""))
        await orders.publish(Order(number=2))
        await eventually(lambda: handled == [2])
        assert await dead_letters_of(app, 0) == []


def test_each_skipped_type_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "reliamq")
    topic = Topic("orders", Order, external=Plain(type=InBody("kind"), id=InBody("number")), unknown="pass")
    for body in [b"", b'{"kind": "Heartbeat"}', b'{"kind": "Order", "number": 7}'] * 2:
        fetched(topic, body)

    assert [record.levelname for record in caplog.records] == ["WARNING", "INFO"]
    assert "'reliamq.tombstone'" in caplog.messages[0]
    assert "'Heartbeat'" in caplog.messages[1]


def test_the_start_of_an_alias_path_is_not_taken_for_the_key() -> None:
    class Visit(BaseModel):
        account: str | None = Field(None, validation_alias=AliasPath("meta", "account"))

    topic = Topic("visits", Visit, external=Plain(key=InBody("account")))

    assert topic.decode(fetched(topic, b'{"meta": {}}')).account is None
