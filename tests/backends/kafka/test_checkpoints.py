"""Checkpoints keep their highest value through concurrent writes and compaction."""

from __future__ import annotations

import uuid

import pytest

from reliamq_kafka.backend import KafkaBackend
from reliamq_kafka.catalog.internal_topics import CHECKPOINTS_TOPIC, MAX_CHECKPOINT_BYTES
from reliamq_kafka.catalog.tables import Table
from reliamq_kafka.wire.admin import group_id, open_admin
from tests.support.servers.kafka import KafkaCluster

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]


async def test_a_late_lower_value_is_not_the_record_that_compaction_keeps(kafka: KafkaCluster) -> None:
    backend = KafkaBackend(kafka.url, kafka.options)
    topic = f"test-{uuid.uuid4()}"
    groups = [(topic, "g"), (topic, "other")]

    async with backend.checkpoints() as first, backend.checkpoints() as second:
        await first.write(groups[:1], 2000)
        await second.write(groups[:1], 1000)

        assert await first.read(groups) == [2000, 0]
        assert await second.read(groups) == [2000, 0]

    async with open_admin(backend.settings) as admin:
        table = Table(admin, backend.settings, CHECKPOINTS_TOPIC, MAX_CHECKPOINT_BYTES)
        rows = await table.rows(lambda key: key == group_id(topic, "g").encode())
        settings = await admin.topic_settings(CHECKPOINTS_TOPIC)

    assert [row.value for row in rows] == [b"2000"]
    assert settings["cleanup.policy"] == "compact"
