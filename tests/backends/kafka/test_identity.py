"""The identity belongs to the cluster's data, and not to its cluster id (S6)."""

import anyio
import pytest

from reliamq.spi import BrokerUnavailable
from reliamq_kafka.backend import KafkaBackend
from reliamq_kafka.catalog.internal_topics import GROUPS_TOPIC
from reliamq_kafka.wire.acls import TopicAccessRequest
from reliamq_kafka.wire.admin import open_admin
from tests.support.servers.restorable_kafka import run_restorable_kafka

pytestmark = pytest.mark.anyio


@pytest.mark.full
@pytest.mark.xdist_group("restorable-kafka")
async def test_the_identity_survives_a_restart_from_a_snapshot_but_not_a_wipe_that_keeps_the_cluster_id(tmp_path):
    with run_restorable_kafka(tmp_path) as server:
        backend = KafkaBackend(server.url)
        identity = await backend.read_identity()
        server.snapshot()

        await anyio.to_thread.run_sync(server.wipe)
        assert await backend.read_identity() != identity

        await anyio.to_thread.run_sync(server.restore)
        assert await backend.read_identity() == identity


@pytest.mark.xdist_group("kafka")
async def test_reading_the_identity_creates_no_topic_with_too_few_replicas(kafka, settings):
    with pytest.raises(BrokerUnavailable, match="replication_factor"):
        await KafkaBackend(kafka.url, {"replication_factor": 5}).read_identity()

    async with open_admin(settings) as admin:
        assert await admin.partitions(GROUPS_TOPIC) is None


@pytest.mark.xdist_group("kafka")
async def test_a_cluster_without_topic_ids_is_identified_by_its_cluster_id(kafka, monkeypatch):
    def unsupported(*_):
        raise NotImplementedError

    monkeypatch.setattr(TopicAccessRequest, "prepare", unsupported)
    identity = await KafkaBackend(kafka.url, kafka.options).read_identity()

    assert f"cluster.id={identity}\n" in (kafka.folder / "1/data/meta.properties").read_text()
