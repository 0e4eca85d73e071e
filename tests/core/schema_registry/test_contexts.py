"""A schema id is unique only within a context of the registry."""

from __future__ import annotations

import json

import pytest
from pydantic import BaseModel

from reliamq.serializers import Avro, Protobuf
from reliamq.serializers.schema_registry import open_registry
from tests.core.schema_registry.support import MONEY_SOURCE, Catalog, Consumer, framed, new_app
from tests.core.serializers.support import CANCELLED, Cancelled, avro_body, protobuf_classes, record
from tests.support.scripted_registry import NO_SCHEMA, ScriptedRegistry

pytestmark = pytest.mark.anyio


class Line(BaseModel):
    quantity: int
    cents: int


class Cart(BaseModel):
    line: Line


LINE = record("Line", quantity="long", cents="long")
SWAPPED = record("Line", cents="long", quantity="long")
VALUE = Line(quantity=2, cents=50)
BODY = avro_body(1, LINE, dict(VALUE))


@pytest.fixture(params=["new server", pytest.param("old server", marks=pytest.mark.full)])
def catalog(request: pytest.FixtureRequest, server: ScriptedRegistry) -> Catalog:
    return Catalog(server, names_subjects=request.param == "new server")


async def test_each_topic_reads_an_id_in_the_context_of_its_subject(server: ScriptedRegistry, catalog: Catalog) -> None:
    catalog.add(1, "returns-value", "AVRO", json.dumps(SWAPPED))
    catalog.add(1, ":.shop:orders-value", "AVRO", json.dumps(LINE))
    consumer = Consumer(server, Line, serializer=Avro(LINE))

    await consumer.consume(BODY)

    assert consumer.handled == [VALUE]


async def test_the_cache_keeps_the_contexts_apart(server: ScriptedRegistry, catalog: Catalog) -> None:
    catalog.add(1, "returns-value", "AVRO", '"int"')
    catalog.add(1, ":.shop:orders-value", "AVRO", '"string"')

    async with open_registry(new_app(server).settings) as registry:
        assert (await registry.schema(1, ["returns-value"])).text == '"int"'
        assert (await registry.schema(1, ["orders-value"])).text == '"string"'


async def test_protobuf_uses_the_context_too(server: ScriptedRegistry, catalog: Catalog) -> None:
    money = protobuf_classes()["common.Money"]
    catalog.add(1, "returns-value", "PROTOBUF", MONEY_SOURCE)
    catalog.add(1, ":.shop:orders-value", "PROTOBUF", MONEY_SOURCE.replace("message", "message Ping {} message"))
    consumer = Consumer(server, money, serializer=Protobuf(), unknown="pass")

    await consumer.consume(framed(1, b"\0"), framed(1, b"\x02\x02\x08\x32"))

    assert consumer.handled == [money(cents=50)]


async def test_a_reference_is_in_the_context_of_its_schema(server: ScriptedRegistry, catalog: Catalog) -> None:
    references = [{"name": "shop.Line", "subject": "line", "version": 1}]
    catalog.add(1, ":.shop:orders-value", "AVRO", json.dumps(record("Cart", line="shop.Line")), references=references)
    catalog.add(2, ":.shop:line", "AVRO", json.dumps(LINE))
    catalog.add(2, "line", "AVRO", json.dumps(SWAPPED))
    consumer = Consumer(server, Cart, serializer=Avro(record("Cart", line=LINE)))

    await consumer.consume(BODY)

    assert consumer.handled == [Cart(line=VALUE)]


@pytest.mark.full
@pytest.mark.parametrize(
    ("subject", "other_subject", "is_certain"),
    [
        (":.shop:shop.Line", "returns-value", True),
        ("shop.Line", ":.staging:shop.Cancelled", True),
        (":.shop:shop.Line", ":.staging:shop.Cancelled", False),
    ],
)
async def test_a_topic_with_several_subjects_finds_the_context_or_refuses_the_message(
    server: ScriptedRegistry, catalog: Catalog, subject: str, other_subject: str, is_certain: bool
) -> None:
    catalog.add(1, subject, "AVRO", json.dumps(LINE))
    catalog.add(1, other_subject, "AVRO", json.dumps(SWAPPED))
    catalog.add(2, "shop.Cancelled", "AVRO", json.dumps(CANCELLED))
    consumer = Consumer(server, Cancelled, Line, serializer=Avro({Cancelled: CANCELLED, Line: LINE}, subject="record"))

    await consumer.consume(BODY)

    assert consumer.handled == ([VALUE] if is_certain else [])
    assert is_certain or "exists in several contexts" in consumer.reasons[0]


async def test_an_id_under_another_subject_is_found_on_a_registry_that_filters(server: ScriptedRegistry) -> None:
    found = (200, {"schema": json.dumps(LINE)})
    server.answers["GET /schemas/ids/1"] = lambda request: NO_SCHEMA if request.query else found
    server.answers["POST /subjects/orders-value"] = NO_SCHEMA
    consumer = Consumer(server, Line, serializer=Avro(LINE))

    await consumer.consume(BODY)

    assert consumer.handled == [VALUE]
