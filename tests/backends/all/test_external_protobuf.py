"""A backlog of Protobuf messages whose schema is not cached. Only Kafka waits for a schema before it reads a key."""

from __future__ import annotations

from datetime import timedelta

import anyio
import pytest

from reliamq import Delivery, InBody, Plain, Reliamq, RetryAfter
from reliamq.serializers import Protobuf
from reliamq.settings import RegistrySettings
from tests.backends.all.test_external_topics import app as app, broker as broker, owner as owner, servers as servers
from tests.core.serializers.protos import PAYMENT, REFUND, Proto, confluent_body
from tests.support.broker_app import running_worker
from tests.support.external_topics import Owner, Record
from tests.support.scripted_registry import NO_SCHEMA, scripted_registry
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full]
Payment = Proto(PAYMENT)["Payment"]


async def test_types_ids_and_order_survive_a_reordered_file_and_an_outage(app: Reliamq, owner: Owner) -> None:
    file = Proto(REFUND + PAYMENT)
    messages = [file["Refund"](account="ada", order=4711)]
    messages += [file["Payment"](account="ada", cents=cents) for cents in range(1, 11)]
    external = Plain(id=InBody("cents"), **owner.plain_options)
    topic = app.topic(
        owner.topic, Payment, key=lambda paid: paid.account, serializer=Protobuf(), external=external, unknown="pass"
    )
    handled = {}

    @app.handler(topic, group="g", effects="repeatable")
    async def book(payment: Payment, delivery: Delivery) -> None:
        if (payment.cents, delivery.attempt) == (2, 1):
            raise RetryAfter(timedelta(seconds=0.1))
        await anyio.sleep(0.01 * (payment.cents % 3))  # lets a later message overtake, unless its key is busy
        handled[delivery.message.id] = delivery.message.key

    with scripted_registry() as server:
        answers = iter([(503, b""), (200, {"schema": file.source, "schemaType": "PROTOBUF"})])
        server.answers["GET /schemas/ids/1"] = lambda _: next(answers)
        server.answers[f"POST /subjects/{owner.topic}-value"] = NO_SCHEMA
        app.settings = app.settings.model_copy(update={"registry": RegistrySettings(url=server.url, timeout=60)})

        async with app:
            await owner.write([Record(confluent_body(1, message)) for message in messages])
            async with running_worker(app):
                await eventually(lambda: len(handled) == 10)

    assert list(handled.items()) == [(f"bank.Payment {cents}", b"ada") for cents in range(1, 11)]
