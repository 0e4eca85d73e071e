"""A registry that fails after the first request delays a startup or a message, in every format."""

from __future__ import annotations

import pytest

from reliamq import sync
from reliamq.spi import StoreUnavailable
from tests.core.schema_registry.support import SAMPLES, Consumer, Sample, framed, new_app
from tests.support.scripted_registry import NO_SCHEMA, ScriptedRegistry

pytestmark = pytest.mark.parametrize("sample", SAMPLES, ids=lambda sample: sample.kind)
LOOKUP = "POST /subjects/orders-value"


@pytest.mark.full
@pytest.mark.anyio
async def test_startup_retries_the_lookup_of_an_id(server: ScriptedRegistry, sample: Sample) -> None:
    answers = iter([(429, b""), (503, b""), (200, {"id": 9, "version": 1})])
    server.answers[LOOKUP] = lambda _: next(answers)
    app = new_app(server)
    orders = app.topic("orders", type(sample.value), serializer=sample.serializer)

    async with app:
        assert orders.message(sample.value).body.startswith(framed(9, b""))


def test_the_lookup_fails_after_the_start_deadline(server: ScriptedRegistry, sample: Sample) -> None:
    server.answers[LOOKUP] = (503, b"")
    app = new_app(server, start_deadline=0.05)
    app.topic("orders", type(sample.value), serializer=sample.serializer)

    with pytest.raises(StoreUnavailable, match="HTTP 503"):
        sync.load_schemas(app)


@pytest.mark.full
@pytest.mark.anyio
async def test_a_message_waits_for_its_schema_without_an_attempt(server: ScriptedRegistry, sample: Sample) -> None:
    answers = iter([(429, b""), (200, {"schema": sample.schema, "schemaType": sample.kind})])
    server.answers[LOOKUP] = NO_SCHEMA
    server.answers["GET /schemas/ids/1"] = lambda _: next(answers)
    consumer = Consumer(server, type(sample.value), serializer=sample.serializer)

    await consumer.consume(framed(1, sample.data))

    assert (consumer.handled, server.count("GET /schemas/ids/1")) == ([sample.value], 2)
