"""On an external topic, the writer's schema determines which Protobuf message a body is."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from reliamq import Batch, ConfigurationError, Delivery, InBody, InHeader, Plain
from reliamq.serializers import Protobuf
from tests.core.schema_registry.support import Catalog, Consumer
from tests.core.serializers.protos import PAYMENT, REFUND, Proto, confluent_body
from tests.support.scripted_registry import NO_SCHEMA, ScriptedRegistry

pytestmark = pytest.mark.anyio
Payment = Proto(PAYMENT)["Payment"]
PAID = Payment(account="ada", cents=50)


def written(server: ScriptedRegistry, schema_id: int, file: Proto, name: str, **fields: Any) -> bytes:
    Catalog(server).add(schema_id, "orders-value", "PROTOBUF", file.source)
    return confluent_body(schema_id, file[name](account="ada", **fields))


async def test_a_message_from_another_file_is_not_taken_for_the_class_at_its_index(
    server: ScriptedRegistry, caplog: pytest.LogCaptureFixture
) -> None:
    refund = written(server, 1, Proto(REFUND), "Refund", order=4711)
    consumer = Consumer(server, Payment, serializer=Protobuf(), unknown="pass")

    await consumer.consume(refund, refund, written(server, 2, Proto(PAYMENT), "Payment", cents=50))

    assert (consumer.handled, consumer.reasons) == ([PAID], [])
    assert caplog.text.count("bank.Refund of schema 1 is an unknown type") == 1


async def test_a_message_that_has_moved_in_its_file_is_handled(server: ScriptedRegistry) -> None:
    consumer = Consumer(server, Payment, serializer=Protobuf(), unknown="pass")

    await consumer.consume(written(server, 1, Proto(REFUND + PAYMENT), "Payment", cents=50))

    assert consumer.handled == [PAID]


@pytest.mark.full
async def test_a_batch_has_only_the_messages_of_its_type(server: ScriptedRegistry) -> None:
    file = Proto(REFUND + PAYMENT)
    consumer = Consumer(server, Payment, serializer=Protobuf(), unknown="pass")
    batched = []

    @consumer.app.handler(consumer.topic, group="batches", effects="repeatable", batch=Batch(size=4))
    async def book(payments: list[Payment]) -> None:
        batched.extend(payments)

    await consumer.consume(*[written(server, 1, file, "Payment", cents=50), written(server, 1, file, "Refund")] * 3)

    assert batched == [PAID] * 3


async def test_another_package_matches_only_with_the_same_field_names_and_keeps_the_id(
    server: ScriptedRegistry, caplog: pytest.LogCaptureFixture
) -> None:
    consumer = Consumer(server, Payment, serializer=Protobuf(), unknown="pass", external=Plain(id=InBody("cents")))

    await consumer.consume(
        written(server, 1, Proto(PAYMENT, "staging.bank"), "Payment", cents=50),
        written(server, 2, Proto(PAYMENT.replace("cents", "points"), "bonus"), "Payment", points=7),
    )

    assert (consumer.handled, consumer.ids) == ([PAID], ["bank.Payment 50"])
    assert "staging.bank.Payment of schema 1 is read as bank.Payment" in caplog.text
    assert "bonus.Payment of schema 2 is an unknown type" in caplog.text


async def test_a_declared_type_applies_unless_the_fields_contradict_it(server: ScriptedRegistry) -> None:
    file = Proto(REFUND + PAYMENT.replace("Payment", "Value"))
    consumer = Consumer(server, Payment, serializer=Protobuf(), external=Plain(type=InHeader("kind")))

    await consumer.consume(
        written(server, 1, file, "Refund", order=4711),
        written(server, 1, file, "Value", cents=50),
        headers=[("kind", "bank.Payment")],
    )

    assert consumer.handled == [PAID]
    assert "it is a bank.Refund of schema 1, whose field 2 is 'order', not 'cents'" in consumer.reasons[0]


async def test_a_key_from_the_wrong_class_is_reported_if_the_backend_cannot_wait(
    server: ScriptedRegistry, caplog: pytest.LogCaptureFixture
) -> None:
    file = Proto(PAYMENT + REFUND)
    consumer = Consumer(server, file["Payment"], file["Refund"], key=lambda it: it.account, serializer=Protobuf())
    layout = consumer.topic.reader.for_backend()
    stored = replace(Delivery().message, type="", body=written(server, 1, Proto(REFUND + PAYMENT), "Refund"))

    async with consumer.app:
        early = layout.read(stored)
        await layout.prepare(stored)
        assert (early.type, early.key, layout.read(early).type) == ("", b"ada", "bank.Refund")

    assert "may be handled out of order" in caplog.text


async def test_classes_may_come_from_several_files_if_there_is_a_registry(server: ScriptedRegistry) -> None:
    returns = Proto(REFUND, "returns")
    server.answers["POST /subjects/bank.Payment"] = NO_SCHEMA
    server.answers["POST /subjects/returns.Refund"] = NO_SCHEMA
    consumer = Consumer(server, Payment, returns["Refund"], serializer=Protobuf(subject="record"))

    await consumer.consume(
        written(server, 1, returns, "Refund", order=4711), written(server, 2, Proto(PAYMENT), "Payment", cents=50)
    )

    assert consumer.handled == [returns["Refund"](account="ada", order=4711), PAID]
    with pytest.raises(ConfigurationError, match="no schema registry is configured"):
        await Consumer(None, Payment, returns["Refund"], serializer=Protobuf(subject="record")).consume()


async def test_a_message_that_differs_only_in_its_name_is_never_skipped(server: ScriptedRegistry) -> None:
    body = written(server, 1, Proto(PAYMENT.replace("Payment", "Value")), "Value", cents=50)
    consumer = Consumer(server, Payment, serializer=Protobuf(), unknown="pass")
    declared = Plain(type=lambda _: Payment, id=InBody("cents"))
    corrected = Consumer(server, Payment, serializer=Protobuf(), external=declared)

    await consumer.consume(body)
    await corrected.consume(body)

    (reason,) = consumer.reasons
    assert "bank.Value of schema 1 has the index and the fields of bank.Payment" in reason
    assert (consumer.handled, corrected.handled, corrected.ids) == ([], [PAID], ["bank.Payment 50"])


@pytest.mark.parametrize(
    ("serializer", "body", "headers", "warning"),
    [
        (Protobuf(), confluent_body(1, PAID), [], "registry.url is not set"),
        (Protobuf(), PAID.SerializeToString(), [("__value_schema_id", "1")], "its schema id is in the header"),
        (Protobuf(registry=False), confluent_body(1, PAID), [], "the serializer has registry=False"),
        (Protobuf(registry=False), b"", [], "may be a tombstone"),
    ],
    ids=["no registry", "id in a header", "registry=False", "tombstone"],
)
async def test_messages_that_cannot_be_checked_are_handled_with_one_warning(
    serializer: Protobuf, body: bytes, headers: Any, warning: str, caplog: pytest.LogCaptureFixture
) -> None:
    consumer = Consumer(None, Payment, serializer=serializer)

    await consumer.consume(body, body, headers=headers)

    assert consumer.handled == [PAID if body else Payment()] * 2
    assert caplog.text.count(warning) == 1
