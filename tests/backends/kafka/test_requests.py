"""What reliamq's clients send to a broker, where that differs from plain aiokafka."""

import pytest
from aiokafka.conn import AIOKafkaConnection
from aiokafka.protocol.commit import OffsetCommitRequest
from aiokafka.protocol.metadata import MetadataRequest, MetadataResponse_v1

from reliamq_kafka.catalog.checkpoints import open_checkpoints
from reliamq_kafka.wire.admin import open_admin
from tests.backends.kafka.conftest import create_topic

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]


async def test_a_commit_asks_for_ten_years_of_retention(settings, monkeypatch):
    send = AIOKafkaConnection.send
    days = set()

    def record(connection, request, expect_response=True):
        if isinstance(request, OffsetCommitRequest):
            fields = request.prepare(connection._versions)
            days.add(type(fields).decode(fields.encode()).retention_time / 86_400_000)
        return send(connection, request, expect_response)

    monkeypatch.setattr(AIOKafkaConnection, "send", record)
    await create_topic(settings)

    assert days == {3650}


async def test_a_bootstrap_server_that_lists_no_broker_yet_is_asked_again(settings, monkeypatch):
    send = AIOKafkaConnection.send
    empty_responses = [MetadataResponse_v1([], -1, [])] * 2

    async def respond(connection, request, expect_response=True):
        if isinstance(request, MetadataRequest) and empty_responses:
            return empty_responses.pop()
        return await send(connection, request, expect_response)

    monkeypatch.setattr(AIOKafkaConnection, "send", respond)
    async with open_admin(settings) as admin:
        assert await admin.brokers()


async def test_a_checkpoint_of_another_process_is_read_with_one_fetch(settings, monkeypatch):
    send = AIOKafkaConnection.send
    groups = [("orders", "g")]
    requests = []

    def record(connection, request, expect_response=True):
        if not isinstance(request, MetadataRequest):
            requests.append(type(request).__name__)
        return send(connection, request, expect_response)

    async with open_checkpoints(settings) as reader, open_checkpoints(settings) as writer:
        await reader.write(groups, 2)
        await writer.write(groups, 4)

        monkeypatch.setattr(AIOKafkaConnection, "send", record)
        assert await reader.read(groups) == [4]

    assert [name for name in requests if name != "ApiVersionRequest"] == ["ProduceRequest", "FetchRequest"]
