"""Clients do not wait for an unresponsive broker. The request timeout is longer than these tests wait."""

from __future__ import annotations

from collections.abc import Sequence

import anyio
import pytest
from aiokafka import TopicPartition

from reliamq_kafka.publisher import open_publisher
from reliamq_kafka.settings import KafkaSettings, read_settings
from reliamq_kafka.wire.admin import open_admin
from reliamq_kafka.wire.consumers import open_consumer
from tests.backends.kafka.conftest import create_topic, message
from tests.backends.kafka.test_network import send_until_confirmed
from tests.support.servers.kafka import KafkaCluster
from tests.support.servers.proxy import Proxy
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka"), pytest.mark.full]

NEVER_TIMING_OUT = {"request_timeout_seconds": 300}


async def test_an_admin_client_works_while_only_one_broker_responds(
    kafka: KafkaCluster, proxies: Sequence[Proxy]
) -> None:
    for proxy in proxies[1:]:
        proxy.blackhole()

    with anyio.fail_after(TIMEOUT_SECONDS):
        async with open_admin(read_settings(kafka.proxied_url, NEVER_TIMING_OUT)) as admin:
            for _ in range(10):
                assert await admin.brokers()


async def test_connecting_to_an_unresponsive_broker_does_not_block_other_partitions(
    kafka: KafkaCluster, settings: KafkaSettings, proxies: Sequence[Proxy]
) -> None:
    topic = await create_topic(settings, each_on_one_broker=True)
    silent = TopicPartition(topic, 0)
    others = [TopicPartition(topic, 1), TopicPartition(topic, 2)]
    proxies[0].blackhole()

    with anyio.fail_after(TIMEOUT_SECONDS):
        async with open_consumer(read_settings(kafka.proxied_url, NEVER_TIMING_OUT)) as consumer:
            consumer.assign([silent, *others])
            assert [await consumer.position(partition) for partition in others] == [0, 0]
            proxies[0].heal()


@pytest.mark.soak
async def test_a_publisher_leaves_a_frozen_broker_when_the_cluster_has_fenced_it(
    breakable_kafka: KafkaCluster, settings: KafkaSettings
) -> None:
    topic = await create_topic(settings)
    keys = [f"key {number}" for number in range(12)]

    async with open_publisher(read_settings(breakable_kafka.url, NEVER_TIMING_OUT)) as publisher:
        await send_until_confirmed(publisher, [message(topic, "before", key) for key in keys])
        async with open_admin(settings) as admin:
            frozen = breakable_kafka.brokers[(await admin.wait_for_leaders(topic))[0].leader - 1]

        frozen.pause()
        try:
            await send_until_confirmed(publisher, [message(topic, "during", key) for key in keys])
        finally:
            frozen.resume()
