"""Defects of aiokafka's producer and admin client."""

import asyncio

import pytest
from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from aiokafka.errors import GroupLoadInProgressError, KafkaConnectionError
from aiokafka.protocol.commit import OffsetFetchRequest, OffsetFetchResponse_v3
from aiokafka.protocol.produce import ProduceRequest

from reliamq_kafka.wire.private.batches import batches_in

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka"), pytest.mark.full]


@pytest.fixture
async def admin(kafka):
    admin = AIOKafkaAdminClient(bootstrap_servers=kafka.addresses)
    await admin.start()
    yield admin
    await admin.close()


async def test_a_new_producer_has_epoch_zero(producer, topic, traffic):
    """`private.producer.use_random_epoch`"""
    await producer.send_and_wait(topic, b"")

    ((_, ((_, data),)),) = traffic.sent[ProduceRequest][-1].topics
    assert [batch.producer_epoch for batch in batches_in(data)] == [0]


async def test_a_stopping_producer_keeps_retrying_its_batches(producer, topic, traffic):
    """`private.producer.force_close`"""
    traffic.hold(ProduceRequest).set_exception(KafkaConnectionError())
    sending = await producer.send(topic, b"")

    stopping = asyncio.create_task(producer.stop())
    await traffic.wait_for_more(ProduceRequest, 3)
    traffic.replies.clear()
    await stopping

    assert (await sending).offset == 0


async def test_the_admin_client_does_not_raise_the_error_in_a_response(admin):
    """`admin.Admin`"""
    response = await admin.create_topics([NewTopic("too-many-replicas", 1, 99)])

    assert response.topic_errors[0][1] != 0


async def test_a_coordinator_error_is_returned_as_missing_offsets(admin, topic, traffic):
    """`offsets.parse_commits`"""
    traffic.hold(OffsetFetchRequest).set_result(OffsetFetchResponse_v3(0, [], GroupLoadInProgressError.errno))

    assert await admin.list_consumer_group_offsets(f"g@{topic}", group_coordinator_id=1) == {}
