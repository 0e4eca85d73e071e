"""Protobuf and JSON schemas that differ from the application's, in a real registry."""

from __future__ import annotations

from pathlib import Path

import pytest
from confluent_kafka import schema_registry as confluent

from reliamq import Plain
from reliamq.serializers import Protobuf
from tests.backends.kafka.owner import open_owner
from tests.core.serializers.protos import PAYMENT, REFUND, Proto, confluent_body
from tests.integrations.schema_registry.test_commands import Pipeline
from tests.integrations.schema_registry.test_kafka import client as client, new_app
from tests.support.broker_app import running_worker
from tests.support.external_topics import Record
from tests.support.servers.apicurio import Apicurio
from tests.support.servers.kafka import KafkaCluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.xdist_group("kafka")
Payment = Proto(PAYMENT)["Payment"]

APPLICATION = """
from pydantic import BaseModel
from reliamq import Reliamq
from reliamq.serializers import JsonSchema

class Order(BaseModel):
    number: int
    {field}

app = Reliamq()
app.topic("{name}", Order, serializer=JsonSchema({arguments}))
"""


@pytest.mark.anyio
async def test_message_indexes_are_resolved_in_source_text_and_in_descriptors(
    kafka: KafkaCluster, apicurio: Apicurio, client: confluent.SchemaRegistryClient, name: str, tmp_path: Path
) -> None:
    app = new_app(kafka, tmp_path, apicurio.url)
    topic = app.topic(name, Payment, serializer=Protobuf(), external=Plain(), unknown="pass")
    file = Proto(REFUND + PAYMENT)
    handled = set()

    @app.handler(topic, group="g", effects="repeatable")
    async def book(payment: Payment) -> None:
        handled.add(payment.cents)

    async with open_owner(kafka, name, partitions=1) as owner, app, running_worker(app):
        for cents, text in ((1, file.source), (2, file.serialized)):
            schema_id = client.register_schema(f"{name}-value", confluent.Schema(text, "PROTOBUF"))
            messages = (file["Refund"](order=4711), file["Payment"](cents=cents))
            await owner.write([Record(confluent_body(schema_id, message)) for message in messages])
        await eventually(lambda: 2 in handled)

    assert handled == {1, 2}


@pytest.mark.parametrize("is_closed", [True, False])
def test_a_generated_json_schema_keeps_the_form_of_its_subject(
    apicurio: Apicurio, client: confluent.SchemaRegistryClient, name: str, tmp_path: Path, is_closed: bool
) -> None:
    pipeline = Pipeline(tmp_path, apicurio.url)

    def register(field: str = "", arguments: str = "") -> str:
        (tmp_path / "shop.py").write_text(APPLICATION.format(name=name, field=field, arguments=arguments))
        return pipeline.results("register")[0]["status"]

    assert register(arguments=f"closed={is_closed}") == "registered"
    assert register() == "unchanged"
    if is_closed:
        pipeline.require_backward_compatibility(f"{name}-value")

    assert register(field='note: str = ""') == "registered"
    assert ("additionalProperties" in client.get_latest_version(f"{name}-value").schema.schema_str) == is_closed
