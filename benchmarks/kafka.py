"""Kafka: reliamq beside bare aiokafka and FastStream: ``python -m benchmarks.kafka [MESSAGES]``.

Three brokers; topics have six partitions and three replicas, of which two must have a message.  The bare producer is
idempotent, waits for all replicas, and has reliamq's batch size, because the default of 16 KiB is slower.  The bare
consumer commits after each batch.  A cluster that is full of the tests' topics makes everybody half as fast.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import ClassVar, Self

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from tests.support.installing import kafka_jars
from tests.support.servers.kafka import KafkaCluster

from benchmarks.broker import BATCH, Broker
from benchmarks.measuring import Send
from benchmarks.orders import TEXT
from benchmarks.throughput import main
from reliamq.spi import Message
from reliamq_kafka.wire.partition_queue import MAX_BATCH_BYTES
from reliamq_kafka.wire.records import headers_of

PARTITIONS = 6
SAFE_TOPIC = {"min.insync.replicas": "2", "unclean.leader.election.enable": "false", "retention.ms": "-1"}


class Kafka(Broker):
    title = "Kafka"
    messages = 30_000
    texts: ClassVar[Mapping[str, str]] = {"publish": TEXT, "publish 4 KiB": "x" * 3900}

    def __init__(self, cluster: KafkaCluster) -> None:
        super().__init__(f"{cluster.url}?partitions={PARTITIONS}")
        self.addresses = cluster.addresses
        self._cluster = cluster

    @property
    def default_url(self) -> str:
        return self._cluster.url

    @classmethod
    @contextmanager
    def running(cls) -> Iterator[Self]:
        yield cls(KafkaCluster.shared())

    async def version(self) -> str:
        return next(kafka_jars().glob("kafka-clients-*.jar")).stem.removeprefix("kafka-clients-")

    async def create(self, topic: str) -> None:
        await create_topic(self.addresses, topic, PARTITIONS)

    async def remove(self, prefix: str) -> None:
        async with _admin(self.addresses) as admin:
            await admin.delete_topics([topic for topic in await admin.list_topics() if prefix in topic])

    def producer(self) -> AIOKafkaProducer:
        return AIOKafkaProducer(
            bootstrap_servers=self.addresses, acks="all", enable_idempotence=True, max_batch_size=MAX_BATCH_BYTES
        )

    @asynccontextmanager
    async def bare_publishing(self, topic: str, ready: Sequence[Message]) -> AsyncIterator[Send]:
        records = [(one.body, one.key, headers_of(one)) for one in ready]

        async def send(number: int) -> None:
            body, key, headers = records[number]
            await producer.send_and_wait(topic, body, key=key, headers=headers)

        async with self.producer() as producer:
            yield send

    async def bare_batches(self, topic: str) -> AsyncGenerator[Sequence[bytes]]:
        group = {"group_id": f"bare-{uuid.uuid4()}", "enable_auto_commit": False, "auto_offset_reset": "earliest"}
        async with AIOKafkaConsumer(topic, bootstrap_servers=self.addresses, **group) as consumer:
            while True:
                if batches := await consumer.getmany(timeout_ms=1000, max_records=BATCH):
                    yield [record.value for records in batches.values() for record in records]
                    await consumer.commit()


async def create_topic(addresses: Sequence[str], topic: str, partitions: int) -> None:
    """Create a topic that is as durable as reliamq's, unless it exists."""
    async with _admin(addresses) as admin:
        if topic not in await admin.list_topics():
            await admin.create_topics([NewTopic(topic, partitions, 3, topic_configs=SAFE_TOPIC)])
        while await _leaders(admin, topic) < partitions:  # noqa: ASYNC110  # Kafka does not tell
            await asyncio.sleep(0.05)


@asynccontextmanager
async def _admin(addresses: Sequence[str]) -> AsyncIterator[AIOKafkaAdminClient]:
    admin = AIOKafkaAdminClient(bootstrap_servers=addresses)
    await admin.start()
    try:
        yield admin
    finally:
        await admin.close()


async def _leaders(admin: AIOKafkaAdminClient, topic: str) -> int:
    """Return how many partitions of a topic have a leader."""
    return sum(part["leader"] >= 0 for found in await admin.describe_topics([topic]) for part in found["partitions"])


BROKER = Kafka

if __name__ == "__main__":
    main(Kafka)
