"""The fixture `kafka` gives each test a cluster without the data of earlier tests."""

import pytest
from aiokafka import AIOKafkaConsumer

from reliamq_kafka.backend import KafkaBackend
from reliamq_kafka.wire.admin import open_admin
from tests.backends.kafka.conftest import INTERNAL_TOPICS, write_to_every_topic

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]


async def topics_with_records(admin):
    topics = ("orders", *INTERNAL_TOPICS)
    return {log.topic for topic in topics for log in await admin.logs(topic) if log.end}


@pytest.mark.parametrize("run", [1, 2])
async def test_a_test_sees_no_topic_group_dead_letter_or_delayed_retry_of_an_earlier_test(kafka, settings, run):
    """Both runs leave data under the same names, so the later run would find it."""
    async with open_admin(settings) as admin:
        assert await admin.partitions("orders") is None
        assert await topics_with_records(admin) == set()
        assert await admin.groups() == set()

        await write_to_every_topic(KafkaBackend(kafka.url, kafka.options), "orders")
        # A static member does not leave its group, like the consumer of a killed process.
        static_member = {"group_id": "abandoned", "group_instance_id": "killed", "session_timeout_ms": 600_000}
        async with AIOKafkaConsumer("orders", bootstrap_servers=kafka.addresses, **static_member):
            pass

        assert await topics_with_records(admin) == {"orders", *INTERNAL_TOPICS}
        assert await admin.groups() >= {"g@orders", "abandoned"}
        assert await admin.members("abandoned", "orders")
