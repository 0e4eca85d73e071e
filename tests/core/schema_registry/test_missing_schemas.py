"""A registry that lacks or withholds a schema stops only the formats that cannot be read without it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from reliamq import Delivery
from reliamq.serializers.schema_registry import cache
from reliamq.spi import EffectBusy
from tests.core.schema_registry.support import SAMPLES, Consumer, Sample, framed
from tests.support.scripted_registry import NO_SCHEMA, Answer, ScriptedRegistry

pytestmark = pytest.mark.anyio
AVRO, *SELF_CONTAINED = SAMPLES
DENIED: Answer = (403, {"error_code": 40301, "message": "User is denied operation"})


def new_consumer(server: ScriptedRegistry, sample: Sample, answer: Answer) -> Consumer:
    server.answers["POST /subjects/orders-value"] = NO_SCHEMA
    server.answers["GET /schemas/ids/1"] = answer
    return Consumer(server, type(sample.value), serializer=sample.serializer)


@pytest.mark.parametrize("sample", SELF_CONTAINED, ids=lambda sample: sample.kind)
@pytest.mark.parametrize("answer", [NO_SCHEMA, DENIED], ids=["unknown", "denied"])
async def test_messages_are_handled_with_one_warning(
    server: ScriptedRegistry,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    sample: Sample,
    answer: Answer,
) -> None:
    monkeypatch.setattr(cache, "RETRY_SECONDS", 0)
    consumer = new_consumer(server, sample, answer)

    await consumer.consume(*[framed(1, sample.data)] * 2)

    assert consumer.handled == [sample.value] * 2
    assert caplog.text.count("read without its writer's schema") == 1


async def test_avro_waits_for_the_permission(server: ScriptedRegistry) -> None:
    consumer = new_consumer(server, AVRO, DENIED)

    async with consumer.app:
        with pytest.raises(EffectBusy):
            await consumer.topic.reader.format.prepare(replace(Delivery().message, body=framed(1, AVRO.data)))
