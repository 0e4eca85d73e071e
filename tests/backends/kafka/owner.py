"""An external system on Kafka, which creates, writes and reads a topic with a plain client."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

import anyio
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from aiokafka.admin.config_resource import ConfigResource, ConfigResourceType

from reliamq_kafka.settings import read_settings
from reliamq_kafka.wire.admin import open_admin
from tests.support.external_topics import Record
from tests.support.servers.kafka import KafkaCluster
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

LARGEST_REQUEST = 16 * 1024 * 1024


class KafkaOwner:
    """See `tests.support.external_topics.Owner`."""

    attribute_prefix = "ce_"
    plain_options: Mapping[str, Any] = {}

    def __init__(self, servers: KafkaCluster, topic: str, partitions: int) -> None:
        self.topic = topic
        self.addresses = servers.addresses
        self.group = f"owner-of-{topic}"
        self.parts = [TopicPartition(topic, number) for number in range(partitions)]
        self._received: list[Record] = []

    def producer(self, **options: object) -> AIOKafkaProducer:
        defaults = {"enable_idempotence": True, "max_request_size": LARGEST_REQUEST}
        return AIOKafkaProducer(bootstrap_servers=self.addresses, **defaults, **options)

    @asynccontextmanager
    async def admin(self) -> AsyncIterator[AIOKafkaAdminClient]:
        admin = AIOKafkaAdminClient(bootstrap_servers=self.addresses)
        try:
            await admin.start()
            yield admin
        finally:
            await admin.close()

    async def write(self, records: Sequence[Record], **options: object) -> None:
        """Publish the records with a producer that has these options."""
        async with self.producer(**options) as producer:
            sent = [
                await producer.send(self.topic, record.body, record.key.encode(), headers=_encoded(record))
                for record in records
            ]
            for stored in sent:
                await stored

    async def read(self) -> Sequence[Record]:
        """Consume up to the end of the log, and return all records that the group has received so far."""
        options = {"group_id": self.group, "auto_offset_reset": "earliest", "fetch_max_wait_ms": 50}
        async with AIOKafkaConsumer(self.topic, bootstrap_servers=self.addresses, **options) as consumer:
            with anyio.fail_after(TIMEOUT_SECONDS):
                ends = await consumer.end_offsets(self.parts)
                while any([await consumer.position(part) < end for part, end in ends.items()]):
                    for records in (await consumer.getmany(timeout_ms=100)).values():
                        self._received += map(_decoded, records)
        return list(self._received)

    async def settings(self) -> object:
        async with self.admin() as admin:
            return await eventually(lambda: self._settings(admin))

    async def _settings(self, admin: AIOKafkaAdminClient) -> tuple[dict[str, str], dict[int, list[int]]] | None:
        """Return the configs and the replicas, or None if the responding broker does not know the topic yet."""
        (response,) = await admin.describe_configs([ConfigResource(ConfigResourceType.TOPIC, self.topic)])
        (described,) = await admin.describe_topics([self.topic])
        replicas = {part["partition"]: part["replicas"] for part in described["partitions"]}
        configs = {name: value for name, value, *_ in response.resources[0][-1]}
        return (configs, replicas) if configs and replicas else None


def _encoded(record: Record) -> list[tuple[str, bytes]]:
    return [(name, text.encode()) for name, text in record.headers.items()]


def _decoded(record: Any) -> Record:
    headers = {name: (data or b"").decode() for name, data in record.headers}
    return Record(record.value or b"", (record.key or b"").decode(), headers)


async def wait_for_leaders(servers: KafkaCluster, topic: str) -> None:
    async with open_admin(read_settings(servers.url, {})) as admin:
        await admin.wait_for_leaders(topic)


@asynccontextmanager
async def open_owner(
    servers: KafkaCluster, topic: str, configs: Mapping[str, str] | None = None, *, partitions: int = 3
) -> AsyncIterator[KafkaOwner]:
    """Create a topic. `configs` overrides the cluster's defaults, which include a retention of a week."""
    owner = KafkaOwner(servers, topic, partitions)
    async with owner.admin() as admin:
        await admin.create_topics([NewTopic(topic, partitions, servers.broker_count, topic_configs=configs)])
    await wait_for_leaders(servers, topic)
    yield owner
