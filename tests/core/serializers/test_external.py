"""External topics in Confluent's wire format. Its serializers, with a mock registry, are the external system."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient, topic_subject_name_strategy
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

from reliamq import CloudEvents, Delivery, InBody, InHeader, Plain, Reliamq, Topic
from reliamq.brokers import is_external
from reliamq.serializers import Avro, JsonSchema, Protobuf, Raw, subjects_of
from reliamq.serializers.schema_registry import Schema
from reliamq.settings import Settings
from reliamq.spi import ConfigurationError, Message, NotSupported, Undecodable
from tests.core.serializers.support import (
    CANCELLED,
    ORDER,
    Cancelled,
    Order,
    StoppableRegistry,
    avro_body,
    loaded,
    protobuf_classes,
    record,
)

CONTEXT = SerializationContext("orders", MessageField.VALUE)
BY_TOPIC = {"subject.name.strategy": topic_subject_name_strategy}
Placed = protobuf_classes()["shop.Placed"]
Paid = protobuf_classes()["shop.Paid"]
Money = protobuf_classes()["common.Money"]


@pytest.fixture
def client() -> Any:
    return SchemaRegistryClient.new_client({"url": "mock://"})


def stored(body: bytes) -> Message:
    return replace(Delivery().message, body=body, id="0/17", type="", key=b"of the record")


def as_fetched(topic: Topic[Any], body: bytes) -> Message:
    reader = topic.reader.for_backend()
    assert reader is not None
    return reader.read(stored(body))


def test_avro_is_written_as_confluent_writes_it(client: Any) -> None:
    topic = loaded(Order, key=lambda order: order.account, serializer=Avro(ORDER), external=Plain(id=InBody("number")))
    confluent_body = AvroSerializer(client, json.dumps(ORDER), conf=BY_TOPIC)({"number": 7, "account": "bob"}, CONTEXT)
    ours = topic.message(Order(number=7, account="bob"))
    fetched = as_fetched(topic, confluent_body)

    assert ours.body == confluent_body
    assert AvroDeserializer(client, conf=BY_TOPIC)(ours.body, CONTEXT) == {"number": 7, "account": "bob"}
    assert (fetched.type, fetched.id, fetched.key) == ("Order", "shop.Order 7", b"bob")
    assert (ours.id, ours.key) == (fetched.id, fetched.key)


def test_json_is_read_by_confluent_and_the_other_way_round(client: Any) -> None:
    topic = loaded(Order, serializer=JsonSchema(), external=Plain(key=InBody("account")))
    text = subjects_of(topic)[0][1].text
    confluent_body = JSONSerializer(text, client, conf=BY_TOPIC)({"number": 7, "account": "bob"}, CONTEXT)
    fetched = as_fetched(topic, confluent_body)
    ours = topic.message(Order(number=7))

    assert (topic.decode(fetched), fetched.key) == (Order(number=7, account="bob"), b"bob")
    assert JSONDeserializer(text)(ours.body, CONTEXT) == {"number": 7, "account": "ada"}


@pytest.mark.full
@pytest.mark.parametrize("model", [Placed(number=1, total=Money(cents=5)), Paid(number=1), Paid.Receipt(text="x")])
def test_protobuf_is_written_as_confluent_writes_it(client: Any, model: Any) -> None:
    topic = loaded(Placed, Paid, Paid.Receipt, serializer=Protobuf(), external=Plain())
    confluent_body = ProtobufSerializer(type(model), client, BY_TOPIC)(model, CONTEXT)

    assert topic.message(model).body[5:] == confluent_body[5:]
    assert topic.decode(as_fetched(topic, confluent_body)) == model
    assert subjects_of(topic)[0][1].text == client.get_latest_version("orders-value").schema.schema_str


def test_a_protobuf_field_is_found_and_another_message_is_not_misread() -> None:
    external = Plain(id=InBody("total.cents"), key=InBody("number"))
    topic = loaded(Placed, serializer=Protobuf(), external=external)
    placed = as_fetched(topic, topic.message(Placed(total=Money(cents=5))).body)
    paid = b"\0\0\0\0\x01\x02\x04" + Paid(number=1).SerializeToString()

    assert (placed.id, placed.key) == ("shop.Placed 5", b"0")
    assert as_fetched(topic, paid).type == "shop.Paid"
    with pytest.raises(Undecodable, match="it has no id"):
        topic.decode(stored(b"\0\0\0\0\x01\0"))


@pytest.mark.anyio
async def test_the_writers_record_is_the_type_once_its_schema_is_fetched(
    app: Reliamq, registry: StoppableRegistry
) -> None:
    serializer = Avro({Order: {**ORDER, "aliases": ["Sale"]}, Cancelled: CANCELLED}, subject="record")
    topic = app.topic(
        "orders", Order, Cancelled, key=lambda model: model.number, serializer=serializer, external=Plain()
    )
    reader = topic.reader.for_backend()
    assert reader is not None
    assert reader.prepare is not None
    found = []

    async with app:
        for name in ("Sale", "Cancelled", "Shipped"):
            schema = record(name, account="string", number="long")
            schema_id = await registry.register("any", Schema("AVRO", json.dumps(schema)))
            message = stored(avro_body(schema_id, schema, {"number": 7, "account": ""}))

            assert not reader.is_prepared(message)
            await reader.prepare(message)
            found.append((reader.read(message).type, reader.read(message).key))

        unknown = stored(avro_body(999, "null", None))
        await reader.prepare(unknown)

    assert found == [("Order", b"7"), ("Cancelled", b"7"), ("shop.Shipped", b"of the record")]
    with pytest.raises(Undecodable, match="no schema with id 999"):
        topic.decode(reader.read(unknown))


@pytest.mark.parametrize(
    ("external", "key", "is_safe"),
    [
        (Plain(), None, False),
        (Plain(type=InHeader("type"), id=InBody("number")), None, False),
        (Plain(type=InHeader("type")), str, False),
        (Plain(type=InHeader("type"), key=InHeader("key")), str, True),
        (CloudEvents(), str, False),
        (CloudEvents(), None, True),
    ],
)
def test_only_kafka_may_need_a_schema_to_identify_a_record(external: Any, key: Any, is_safe: bool) -> None:
    topic = Topic("orders", Order, key=key, serializer=Avro(ORDER), external=external)
    kafka = Reliamq(Settings(broker="kafka://127.0.0.1:1")).backend  # creating a backend does not connect
    redis = Reliamq(Settings(broker="redis://127.0.0.1:1")).backend

    assert is_external(kafka, topic)
    if is_safe:
        assert is_external(redis, topic)
    else:
        with pytest.raises(NotSupported, match="cannot wait for a schema"):
            is_external(redis, topic)


@pytest.mark.parametrize(
    ("models", "serializer", "external", "error"),
    [
        ([bytes], Raw(), Plain(id=InBody("id")), "cannot read the bodies of Raw"),
        ([Placed, Paid], Protobuf(), Plain(type=InBody("kind")), "cannot read a field before it has the type"),
        ([Placed, Paid], Protobuf(registry=False), Plain(), r"Plain\(type=…\)"),
        ([Order, Cancelled], JsonSchema(subject="record"), Plain(), r"Plain\(type=…\)"),
    ],
)
def test_a_topic_whose_messages_cannot_be_identified_is_refused(
    models: Any, serializer: Any, external: Plain, error: str
) -> None:
    with pytest.raises(ConfigurationError, match=error):
        Topic("orders", *models, serializer=serializer, external=external)
