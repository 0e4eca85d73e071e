"""The other program on Kafka: it makes a topic with a plain client, writes to it, and reads it with its own group."""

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

LARGEST_REQUEST = 16 * 1024 * 1024


class KafkaOwner:
    """See :class:`tests.support.external_topics.Owner`."""

    attribute_prefix = "ce_"
    plain_options: Mapping[str, Any] = {}

    def __init__(self, servers: KafkaCluster, topic: str, partitions: int) -> None:
        self.topic, self.addresses, self.group = topic, servers.addresses, f"owner-of-{topic}"
        self.parts = [TopicPartition(topic, number) for number in range(partitions)]
        self._got: list[Record] = []

    def producer(self, **options: object) -> AIOKafkaProducer:
        safely = {"enable_idempotence": True, "max_request_size": LARGEST_REQUEST}
        return AIOKafkaProducer(bootstrap_servers=self.addresses, **safely, **options)

    @asynccontextmanager
    async def admin(self) -> AsyncIterator[AIOKafkaAdminClient]:
        admin = AIOKafkaAdminClient(bootstrap_servers=self.addresses)
        try:
            await admin.start()
            yield admin
        finally:
            await admin.close()

    async def write(self, records: Sequence[Record], **options: object) -> None:
        """options: of the producer."""
        async with self.producer(**options) as producer:
            sent = [
                await producer.send(self.topic, one.body, one.key.encode(), headers=_encoded(one)) for one in records
            ]
            for stored in sent:
                await stored

    async def read(self) -> Sequence[Record]:
        """Its group goes on where it was, up to the end of the log."""
        options = {"group_id": self.group, "auto_offset_reset": "earliest", "fetch_max_wait_ms": 50}
        async with AIOKafkaConsumer(self.topic, bootstrap_servers=self.addresses, **options) as consumer:
            with anyio.fail_after(60):
                ends = await consumer.end_offsets(self.parts)
                while any([await consumer.position(part) < end for part, end in ends.items()]):
                    for records in (await consumer.getmany(timeout_ms=100)).values():
                        self._got += map(_decoded, records)
        return list(self._got)

    async def settings(self) -> object:
        async with self.admin() as admin:
            with anyio.fail_after(60):
                while not all(found := await self._settings(admin)):  # Kafka does not tell
                    await anyio.sleep(0.05)
        return found

    async def _settings(self, admin: AIOKafkaAdminClient) -> tuple[dict[str, str], dict[int, list[int]]]:
        """Either is empty if the broker that answers has not heard of the new topic yet."""
        (answer,) = await admin.describe_configs([ConfigResource(ConfigResourceType.TOPIC, self.topic)])
        (described,) = await admin.describe_topics([self.topic])
        replicas = {part["partition"]: part["replicas"] for part in described["partitions"]}
        return {name: value for name, value, *_ in answer.resources[0][-1]}, replicas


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
    """Make a topic with the defaults of the cluster, which include a retention of a week.  configs: other settings."""
    owner = KafkaOwner(servers, topic, partitions)
    async with owner.admin() as admin:
        await admin.create_topics([NewTopic(topic, partitions, 3, topic_configs=configs)])
    await wait_for_leaders(servers, topic)
    yield owner
