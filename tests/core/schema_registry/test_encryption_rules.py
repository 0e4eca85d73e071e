"""A schema with one of Confluent's encryption rules is refused, in every format."""

from __future__ import annotations

from typing import Any

import pytest

from reliamq import ConfigurationError, Plain
from tests.core.schema_registry.support import SAMPLES, Catalog, Consumer, Sample, framed, new_app
from tests.support.scripted_registry import ScriptedRegistry

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("sample", SAMPLES, ids=lambda sample: sample.kind)]
ENCRYPT = {"name": "hide", "kind": "TRANSFORM", "mode": "WRITEREAD", "type": "ENCRYPT", "tags": ["PII"]}
RULE_SETS: dict[int, Any] = {
    1: {"domainRules": [ENCRYPT]},
    2: {"domainRules": None, "encodingRules": [{**ENCRYPT, "type": "ENCRYPT_PAYLOAD"}]},
    3: {"domainRules": [{**ENCRYPT, "disabled": True}, {"name": "positive", "kind": "CONDITION", "type": "CEL"}]},
}
OWN_VERSION = (200, {"id": 1, "version": 1, "ruleSet": RULE_SETS[1]})


@pytest.mark.full
@pytest.mark.parametrize("has_type", [False, True])
async def test_ciphertext_never_reaches_a_handler(server: ScriptedRegistry, sample: Sample, has_type: bool) -> None:
    catalog = Catalog(server)
    for schema_id, rules in RULE_SETS.items():
        catalog.add(schema_id, "orders-value", sample.kind, sample.schema, ruleSet=rules)
    server.answers["POST /subjects/orders-value"] = OWN_VERSION
    model = type(sample.value)
    external = Plain(type=lambda _: model) if has_type else Plain()
    consumer = Consumer(server, model, serializer=sample.serializer, external=external)

    await consumer.consume(*(framed(schema_id, sample.data) for schema_id in RULE_SETS))

    assert consumer.handled == [sample.value]
    of_fields, of_payload = sorted(consumer.reasons)
    assert "the ENCRYPT rule 'hide'" in of_fields
    assert "the ENCRYPT_PAYLOAD rule 'hide'" in of_payload


async def test_plaintext_is_not_published_under_such_a_schema(server: ScriptedRegistry, sample: Sample) -> None:
    server.answers["POST /subjects/orders-value"] = OWN_VERSION
    app = new_app(server)
    app.topic("orders", type(sample.value), serializer=sample.serializer)

    with pytest.raises(ConfigurationError, match="'orders-value' has the ENCRYPT rule 'hide'"):
        async with app:
            pass
