"""reliamq beside Confluent's serializers on Kafka, and during an outage of the registry."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import anyio
import pytest
from confluent_kafka import schema_registry as confluent
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from pydantic import BaseModel

from reliamq import Backoff, Delivery, Plain, Reliamq, Topic
from reliamq.serializers import Avro, JsonSchema, Protobuf, subjects_of
from reliamq.serializers.schema_registry import open_registry
from reliamq.settings import RegistrySettings
from tests.backends.all.test_external_topics import letters
from tests.backends.kafka.owner import KafkaOwner, open_owner
from tests.core.serializers.support import protobuf_classes
from tests.support.broker_app import make_app, running_worker
from tests.support.brokers import on_kafka
from tests.support.external_topics import Record
from tests.support.servers.apicurio import API_PATH, PORTS, Apicurio
from tests.support.servers.cluster import free_ports
from tests.support.servers.kafka import KafkaCluster
from tests.support.servers.proxy import Proxy
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]
ACCOUNTS = 10
TOPIC_STRATEGY = {"subject.name.strategy": confluent.topic_subject_name_strategy}


class Money(BaseModel):
    cents: int


class Order(BaseModel):
    number: int
    account: str
    total: Money


def order(number: int) -> Order:
    return Order(number=number, account=f"account {number % ACCOUNTS}", total=Money(cents=(1 << 40) + number))


def avro_money(namespace: str) -> dict[str, Any]:
    return {"type": "record", "name": f"{namespace}.Money", "fields": [{"name": "cents", "type": "long"}]}


def avro_order(namespace: str, *added: str) -> dict[str, Any]:
    """Return the schema of `Order`. The added fields come first, so reading with another schema gives wrong values."""
    fields = [{"name": field, "type": "string", "default": "none"} for field in added]
    fields += [
        {"name": "number", "type": "long"},
        {"name": "account", "type": "string"},
        {"name": "total", "type": f"{namespace}.Money"},
    ]
    return {"type": "record", "name": f"{namespace}.Order", "fields": fields}


def avro(namespace: str, *added: str) -> Avro:
    return Avro(avro_order(namespace, *added), references={f"{namespace}.Money": avro_money(namespace)})


def json_order(money: str, *added: str) -> dict[str, Any]:
    properties = {field: {"type": "string"} for field in added}
    properties |= {"number": {"type": "integer"}, "account": {"type": "string"}, "total": {"$ref": money}}
    return {"title": "Order", "type": "object", "properties": properties, "required": ["number", "total"]}


def new_app(kafka: KafkaCluster, folder: Path, url: str, timeout: float = 60) -> Reliamq:
    app = make_app(on_kafka(kafka).with_long_timeouts(), folder, partitions=2)
    app.settings = app.settings.model_copy(update={"registry": RegistrySettings(url=url, timeout=timeout)})
    return app


async def register(app: Reliamq, *topics: Topic[Any]) -> None:
    async with open_registry(app.settings) as registry:
        for topic in topics:
            for subject, schema in subjects_of(topic):
                await registry.register(subject, schema)


@pytest.fixture
def client(apicurio: Apicurio) -> Iterator[confluent.SchemaRegistryClient]:
    """Confluent's client."""
    with confluent.SchemaRegistryClient({"url": apicurio.url, "timeout": 60}) as opened:
        yield opened


@pytest.fixture
async def stack() -> AsyncIterator[AsyncExitStack]:
    async with AsyncExitStack() as opened:
        yield opened


def confluent_schema(
    client: confluent.SchemaRegistryClient, kind: str, schema: object, name: str, referenced: object
) -> confluent.Schema:
    """Return a schema with one reference, which Confluent's client registers under a subject of its own."""
    subject = f"confluent-{name}"
    dependency = confluent.Schema(json.dumps(referenced, indent=1), kind)
    client.register_schema(subject, dependency)

    reference = confluent.SchemaReference(name, subject, client.lookup_schema(subject, dependency).version)
    return confluent.Schema(json.dumps(schema, indent=1), kind, [reference])


def confluent_avro(client: confluent.SchemaRegistryClient, namespace: str, *added: str) -> AvroSerializer:
    schema = confluent_schema(
        client, "AVRO", avro_order(namespace, *added), f"{namespace}.Money", avro_money(namespace)
    )
    return AvroSerializer(client, schema, conf=TOPIC_STRATEGY)


def context_of(owner: KafkaOwner) -> SerializationContext:
    return SerializationContext(owner.topic, MessageField.VALUE)


def collect(app: Reliamq, topic: Topic[Any], model: type) -> list[tuple[Any, Delivery]]:
    """Return the list to which a new handler appends. A single counted attempt would make a dead letter."""
    handled: list[tuple[Any, Delivery]] = []

    async def handle(message: Any, delivery: Delivery) -> None:
        await anyio.sleep(0.001 * (message.number % 3))  # lets a later message overtake, unless its key is busy
        handled.append((message, delivery))

    handle.__annotations__ = {"message": model, "delivery": Delivery, "return": None}
    app.handler(topic, group="g", effects="repeatable", concurrency=16, retry=Backoff(attempts=1))(handle)
    return handled


def first_deliveries(handled: list[tuple[Any, Delivery]]) -> list[Any]:
    """Return the handled models in order, without redeliveries, which a rebalance on a stalled machine can cause."""
    return list({model.number: model for model, _ in handled}.values())


# --- the wire formats -------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Exchange:
    """One format on both sides.

    Attributes:
        serializer: reliamq's serializer.
        write: Confluent's serializer.
        read: Confluent's deserializer.
        theirs: What Confluent's serializer writes.
        handled: What reliamq's handler must get for it.
        ours: What reliamq publishes.
        received: What Confluent's deserializer must return for it.
    """

    serializer: Any
    write: Callable[..., bytes]
    read: Callable[..., Any]
    theirs: Any
    handled: Any
    ours: Any
    received: Any


def exchanges(client: confluent.SchemaRegistryClient, name: str) -> dict[str, Exchange]:
    """Each schema has a reference. With Avro and JSON, Confluent's producer has a newer schema than reliamq."""
    values = ({"coupon": "SPRING", **order(1).model_dump()}, order(1), order(2), order(2).model_dump())
    money_name = f"{name}-money.json"
    money = {"title": name, "type": "object", "properties": {"cents": {"type": "integer"}}, "required": ["cents"]}
    newer_json = confluent_schema(client, "JSON", json_order(money_name, "coupon"), money_name, money)

    found = {
        "avro": Exchange(
            avro(name), confluent_avro(client, name, "coupon"), AvroDeserializer(client, conf=TOPIC_STRATEGY), *values
        ),
        "json": Exchange(
            JsonSchema(json_order(money_name), references={money_name: money}),
            JSONSerializer(newer_json, client, conf=TOPIC_STRATEGY),
            JSONDeserializer(None, schema_registry_client=client, conf=TOPIC_STRATEGY),
            *values,
        ),
    }

    # The first message of a file has a shorter header than the others
    for record, fields in (("Placed", {"total": {"cents": 1 << 40}}), ("Paid", {"account": "ada"})):
        model = protobuf_classes()[f"shop.{record}"]
        theirs = model(number=1, **fields)
        ours = model(number=2, **fields)
        write = ProtobufSerializer(model, client, TOPIC_STRATEGY)
        read = ProtobufDeserializer(model, TOPIC_STRATEGY, client)
        found[record] = Exchange(Protobuf(), write, read, theirs, theirs, ours, ours)
    return found


async def test_confluents_records_are_handled_and_its_deserializers_read_ours(
    kafka: KafkaCluster,
    apicurio: Apicurio,
    client: confluent.SchemaRegistryClient,
    stack: AsyncExitStack,
    name: str,
    tmp_path: Path,
) -> None:
    app = new_app(kafka, tmp_path, apicurio.url)
    sides = []
    for label, exchange in exchanges(client, name).items():
        owner = await stack.enter_async_context(open_owner(kafka, f"{name}-{label}", partitions=1))
        topic = app.topic(owner.topic, type(exchange.ours), serializer=exchange.serializer, external=Plain())
        await register(app, topic)
        sides.append((exchange, owner, topic, collect(app, topic, type(exchange.ours))))

    async with app, running_worker(app):
        for exchange, owner, topic, _ in sides:
            await owner.write([Record(exchange.write(exchange.theirs, context_of(owner)))])
            await topic.publish(exchange.ours)
        await eventually(lambda: all(len(first_deliveries(handled)) == 2 for *_, handled in sides))

    for exchange, owner, _, handled in sides:
        models = sorted(first_deliveries(handled), key=lambda model: model.number)
        assert models == [exchange.handled, exchange.ours]

        _, ours = await owner.read()
        assert exchange.read(ours.body, context_of(owner)) == exchange.received


# --- failures ---------------------------------------------------------------------------------------------------------


@pytest.mark.soak
async def test_a_record_without_a_schema_is_dead_lettered_with_its_bytes_and_blocks_nothing(
    kafka: KafkaCluster, apicurio: Apicurio, client: confluent.SchemaRegistryClient, name: str, tmp_path: Path
) -> None:
    app = new_app(kafka, tmp_path, apicurio.url)
    handled = collect(app, app.topic(name, Order, serializer=avro(name), external=Plain()), Order)
    unreadable = [b"\0\x7f\xff\xff\xff\x02", b"\0\xff\xff\xff\xff\x02", b'{"number": 1}']

    async with open_owner(kafka, name, partitions=1) as owner, app, running_worker(app):
        readable = confluent_avro(client, name)(order(1).model_dump(), context_of(owner))
        await owner.write([Record(body) for body in (*unreadable, readable)])

        await eventually(lambda: len(handled) == 1)
        dead = await letters(app, name, len(unreadable))

    assert sorted(letter.message.body for letter in dead) == sorted(unreadable)


@pytest.mark.parametrize("seconds", [3, pytest.param(60, marks=pytest.mark.soak)])
async def test_an_outage_under_load_causes_no_dead_letter_counts_no_attempt_and_keeps_the_order(
    kafka: KafkaCluster,
    apicurio: Apicurio,
    client: confluent.SchemaRegistryClient,
    stack: AsyncExitStack,
    name: str,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    seconds: int,
) -> None:
    """On an external topic whose keys are in the bodies, and on one of reliamq's own."""
    proxy = stack.enter_context(Proxy(free_ports(1, PORTS)[0], apicurio.port))
    proxied_url = f"http://127.0.0.1:{proxy.listen}{API_PATH}"
    owner = await stack.enter_async_context(open_owner(kafka, f"{name}-external", partitions=2))
    writers = [confluent_avro(client, name, "cached"), confluent_avro(client, name, "uncached")]

    def own_topic(app: Reliamq, *added: str) -> Topic[Order]:
        return app.topic(f"{name}-own", Order, key=lambda placed: placed.account, serializer=avro(name, *added))

    consumer = new_app(kafka, tmp_path, proxied_url, timeout=10 if seconds > 10 else 60)
    external = consumer.topic(
        owner.topic, Order, key=lambda placed: placed.account, serializer=avro(name), external=Plain()
    )
    results = [collect(consumer, topic, Order) for topic in (external, own_topic(consumer))]
    await stack.enter_async_context(consumer)

    # The producers lose the registry too, which they need only when they start
    publishers = []
    for added in ("cached", "uncached"):
        producer = new_app(kafka, tmp_path, proxied_url)
        publishers.append(own_topic(producer, added))
        await register(producer, publishers[-1])
        await stack.enter_async_context(producer)

    other_producer = await stack.enter_async_context(owner.producer())
    sent = 0

    async def send_round(version: int) -> None:
        """Send one order for each account to both topics."""
        nonlocal sent
        orders = [order(number) for number in range(sent, sent + ACCOUNTS)]
        sent += ACCOUNTS

        async with anyio.create_task_group() as tasks:
            for placed in orders:
                tasks.start_soon(publishers[version].publish, placed)
                body = writers[version](placed.model_dump(), context_of(owner))
                await other_producer.send(owner.topic, body, partition=placed.number % 2)  # the record has no key

    def has_handled(count: int) -> bool:
        return all(len(first_deliveries(handled)) == count for handled in results)

    async with running_worker(consumer):
        await send_round(0)
        await eventually(lambda: has_handled(sent))

        proxy.refuse()
        await send_round(0)
        await eventually(lambda: has_handled(sent))  # a cached schema needs no registry
        before_uncached = sent

        await send_round(1)
        await eventually(lambda: all(has_logged_outage(caplog, topic) for topic in consumer.topics))
        for phase in ("refusing", "silent"):
            if phase == "silent":
                proxy.blackhole()
                proxy.accept()
            deadline = anyio.current_time() + seconds / 2
            while anyio.current_time() < deadline:
                await send_round(0)
                await send_round(1)
                await anyio.sleep(0.1)
        assert has_handled(before_uncached)

        proxy.heal()
        await eventually(lambda: has_handled(sent))

    for handled in results:
        by_account = sorted(first_deliveries(handled), key=lambda placed: placed.account)  # a stable sort
        assert by_account == [order(number) for index in range(ACCOUNTS) for number in range(index, sent, ACCOUNTS)]
        assert {delivery.failures for _, delivery in handled} == {0}

    async with consumer.dead_letters() as queue:
        assert [letter for topic in consumer.topics for letter in await queue.list(topic=topic)] == []


def has_logged_outage(caplog: pytest.LogCaptureFixture, topic: str) -> bool:
    return any(topic in line and "schema registry" in line for line in caplog.messages)
