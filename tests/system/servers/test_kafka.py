"""The test suite's Kafka cluster."""

from __future__ import annotations

import asyncio
import ssl
from contextlib import suppress

import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.errors import KafkaError

from tests.support.servers.kafka import PASSWORD, USER, KafkaCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]


async def brokers(cluster: KafkaCluster) -> dict[int, str]:
    admin = AIOKafkaAdminClient(bootstrap_servers=cluster.addresses)
    try:
        await admin.start()
        return {broker["node_id"]: broker["rack"] for broker in (await admin.describe_cluster())["brokers"]}
    finally:
        await admin.close()


@pytest.mark.full
async def test_the_cluster_has_three_brokers_on_three_racks(kafka: KafkaCluster) -> None:
    assert await brokers(kafka) == {1: "rack1", 2: "rack2", 3: "rack3"}


@pytest.mark.soak
async def test_a_killed_broker_leaves_the_cluster_and_returns(breakable_kafka: KafkaCluster) -> None:
    breakable_kafka.brokers[0].kill()
    assert not breakable_kafka.brokers[0].running

    async def has_left() -> bool:
        with suppress(KafkaError):  # the request went to the killed broker
            return 1 not in await brokers(breakable_kafka)
        return False

    await eventually(has_left)
    await asyncio.to_thread(breakable_kafka.start)

    assert 1 in await brokers(breakable_kafka)


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-512"])
@pytest.mark.full
@pytest.mark.usefixtures("kafka_connections_closed")
async def test_a_client_authenticates_over_tls(kafka: KafkaCluster, mechanism: str) -> None:
    producer = AIOKafkaProducer(
        bootstrap_servers=kafka.secure_addresses,
        security_protocol="SASL_SSL",
        sasl_mechanism=mechanism,
        sasl_plain_username=USER,
        sasl_plain_password=PASSWORD,
        ssl_context=ssl.create_default_context(cafile=str(kafka.certificate_authority)),
    )
    await producer.start()
    await producer.stop()
