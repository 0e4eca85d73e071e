"""Without the writer's schema, the message index is looked up in the application's own file, in every framing."""

from __future__ import annotations

from typing import Any

import pytest
from confluent_kafka.schema_registry.common.serde import SchemaId

from reliamq import InBody, InHeader, Plain
from reliamq.serializers import Protobuf
from reliamq.topics import type_name
from reliamq_kafka.wire.records import readable
from tests.core.schema_registry.support import Consumer
from tests.core.serializers.protos import PAYMENT, REFUND, Proto

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]
FILE = Proto(PAYMENT + REFUND)
Payment = FILE["Payment"]
PAID = Payment(account="ada", cents=50)
REFUNDED = FILE["Refund"](account="ada", order=4711)
GUID = "ffc3a95c-7834-4180-9c5c-e20d0a0000c3"  # it has valid and invalid UTF-8, and backslashes

every_framing = pytest.mark.parametrize("framing", ["body", "id in a header", "GUID in a header"])
with_and_without_registry = pytest.mark.parametrize("registry", [True, False])


async def deliver(consumer: Consumer, framing: str, index: int, message: Any) -> None:
    schema_id = SchemaId("PROTOBUF", 200, GUID, [index])
    prefix = schema_id.guid_to_bytes() if "GUID" in framing else schema_id.id_to_bytes()
    if framing == "body":
        await consumer.consume(prefix + message.SerializeToString())
    else:
        await consumer.consume(message.SerializeToString(), headers=readable([("__value_schema_id", prefix)]))


@every_framing
@with_and_without_registry
async def test_another_message_of_the_file_is_not_read_as_the_only_class(framing: str, registry: bool) -> None:
    external = Plain(id=InBody("cents"))
    consumer = Consumer(None, Payment, serializer=Protobuf(registry=registry), external=external, unknown="pass")

    await deliver(consumer, framing, 1, REFUNDED)
    await deliver(consumer, framing, 0, PAID)

    assert consumer.handled == [PAID]
    assert len(consumer.reasons) == (0 if registry and framing == "body" else 1)
    assert consumer.ids == ["bank.Payment 50" if registry else "50"]


@every_framing
@with_and_without_registry
async def test_a_selected_class_does_not_read_another_message_of_the_file(framing: str, registry: bool) -> None:
    consumer = Consumer(None, Payment, serializer=Protobuf(registry=registry), external=Plain(type=lambda _: Payment))

    await deliver(consumer, framing, 1, REFUNDED)
    await deliver(consumer, framing, 0, PAID)
    await deliver(consumer, framing, 7, PAID)  # the file does not contradict the selection

    assert consumer.handled == [PAID, PAID]
    assert "it is a bank.Refund of bank.proto, whose field 2 is 'order', not 'cents'" in consumer.reasons[0]


@pytest.mark.parametrize(
    ("framing", "registry"), [("body", False), ("id in a header", False), ("id in a header", True)]
)
async def test_a_message_that_0_3_handled_is_not_skipped_if_the_producers_file_has_another_order(
    framing: str, registry: bool
) -> None:
    consumer = Consumer(None, Payment, serializer=Protobuf(registry=registry), unknown="pass")

    await deliver(consumer, framing, 1, PAID)

    (reason,) = consumer.reasons
    assert "message index 1, which is bank.Refund" in reason


async def test_the_index_in_a_header_selects_one_of_several_classes() -> None:
    consumer = Consumer(None, Payment, FILE["Refund"], serializer=Protobuf())

    await deliver(consumer, "GUID in a header", 1, REFUNDED)

    assert consumer.handled == [REFUNDED]


@every_framing
async def test_an_index_that_the_file_lacks_is_neither_read_nor_skipped(framing: str) -> None:
    consumer = Consumer(None, Payment, serializer=Protobuf(registry=False), unknown="pass")

    await deliver(consumer, framing, 7, REFUNDED)

    assert not consumer.handled
    assert "message index 7, which this application's .proto file lacks" in consumer.reasons[0]


@pytest.mark.parametrize("header", ["", "17", "\1short", "\0\0\0\0\1\0more", "\0\0\ufffd\0"])
async def test_an_unreadable_header_is_not_taken_for_the_first_message(header: str) -> None:
    consumer = Consumer(None, Payment, serializer=Protobuf())

    await consumer.consume(REFUNDED.SerializeToString(), headers=[("__value_schema_id", header)])

    assert not consumer.handled
    assert "has no readable message index" in consumer.reasons[0]


TRIMMED = Proto(PAYMENT)["Payment"]
REORDERED = Proto("message Note { string account = 1; string text = 2; }" + PAYMENT)
NOTED = REORDERED["Note"](account="ada", text="late")


@pytest.mark.parametrize("model", [TRIMMED, REORDERED["Payment"]], ids=["trimmed", "reordered"])
@pytest.mark.parametrize(
    ("framing", "registry", "external"),
    [
        ("body", False, Plain()),
        pytest.param("id in a header", False, Plain(), marks=pytest.mark.full),
        pytest.param("GUID in a header", True, Plain(id=InBody("cents")), marks=pytest.mark.full),
        pytest.param("body", True, Plain(type=lambda _: Payment), marks=pytest.mark.full),
        pytest.param("id in a header", True, Plain(type=lambda _: Payment), marks=pytest.mark.full),
    ],
)
async def test_a_class_from_a_trimmed_or_reordered_file_reads_its_messages(
    model: Any, framing: str, registry: bool, external: Plain
) -> None:
    consumer = Consumer(None, model, serializer=Protobuf(registry=registry), external=external)

    await deliver(consumer, framing, 2 if model is TRIMMED else 0, PAID)

    assert (consumer.handled, consumer.reasons) == ([model(account="ada", cents=50)], [])


@pytest.mark.full
async def test_a_trimmed_class_may_lack_fields() -> None:
    consumer = Consumer(None, Proto("message Payment { int64 cents = 2; }")["Payment"], serializer=Protobuf())

    await deliver(consumer, "id in a header", 2, PAID)

    assert [payment.cents for payment in consumer.handled] == [50]


@pytest.mark.full
@every_framing
async def test_a_trimmed_class_reads_neither_other_encodings_nor_a_second_message_of_one_schema(framing: str) -> None:
    consumer = Consumer(None, TRIMMED, serializer=Protobuf(registry=False), external=Plain(id=InBody("cents")))

    await deliver(consumer, framing, 1, NOTED)
    assert "its fields do not fit bank.Payment" in consumer.reasons[0]

    await deliver(consumer, framing, 2, PAID)
    await deliver(consumer, framing, 3, REFUNDED)
    assert [payment.cents for payment in consumer.handled] == [50]
    assert "several messages of its schema" in consumer.reasons[-1]


@pytest.mark.full
async def test_the_producers_type_outweighs_the_order_of_the_file() -> None:
    consumer = Consumer(None, Payment, serializer=Protobuf(), external=Plain(type=InHeader("type")))
    body = SchemaId("PROTOBUF", 200, GUID, [1]).id_to_bytes() + PAID.SerializeToString()

    await consumer.consume(body, headers=[("type", type_name(Payment))])

    assert consumer.handled == [PAID]
