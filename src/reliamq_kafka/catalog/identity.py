"""Identifies a cluster by Kafka's random id of the topic that holds the group table.

The cluster id is not enough: container images have a fixed one, and a wiped cluster is often formatted with its old id.
"""

from __future__ import annotations

from reliamq_kafka.catalog.groups import GroupTable
from reliamq_kafka.catalog.internal_topics import GROUPS_TOPIC
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.consumers import TIMEOUT_SECONDS, bounded
from reliamq_kafka.wire.shared_admin import shared_admin

__all__ = ["read_identity"]


async def read_identity(settings: KafkaSettings) -> str:
    """See `reliamq.spi.KnowsIdentity.read_identity`."""
    async with shared_admin(settings) as admin, bounded(settings, "reading the identity", 3 * TIMEOUT_SECONDS):
        table = GroupTable(admin, settings)
        access = (await admin.describe_access([GROUPS_TOPIC]))[0][GROUPS_TOPIC]
        # Kafka would not add the missing replicas when the other brokers of a new cluster have started.
        if not access.exists and not await table.create(allow_fewer_replicas=False):
            raise admin.unavailable(
                f"too few brokers are running to create topic '{GROUPS_TOPIC}' with {settings.replication_factor} "
                "replicas; start the others, or lower 'replication_factor'"
            )

        topic_id = access.id if access.exists else await table.topic_id(GROUPS_TOPIC)
        # Topics have no id before Kafka 2.8. Those versions generate a random cluster id, and keep it in ZooKeeper.
        return topic_id if topic_id.strip("0") else await admin.cluster_id()
