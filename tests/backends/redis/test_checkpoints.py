"""Checkpoints on Redis: replication, Cluster shards, external streams and permissions (S5)."""

from __future__ import annotations

import uuid

import pytest

from reliamq.spi import BrokerUnavailable, Foreign, GroupSpec, TopicSpec
from reliamq_redis.backend import RedisBackend
from reliamq_redis.catalog.checkpoints import open_checkpoints
from reliamq_redis.catalog.names import PartitionKeys
from reliamq_redis.settings import RedisSettings, read_settings
from reliamq_redis.wire.servers import open_servers
from tests.backends.redis.helpers import declare
from tests.backends.redis.test_permissions import PERMISSIONS, user
from tests.backends.redis.versions import on_every_version
from tests.support.servers.redis import RedisServers

pytestmark = pytest.mark.anyio


@pytest.mark.full
@on_every_version
async def test_a_checkpoint_is_neither_confirmed_nor_returned_without_the_replica(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    async with open_checkpoints(settings.model_copy(update={"request_timeout_seconds": 1})) as checkpoints:
        servers.replica.pause()
        try:
            with pytest.raises(BrokerUnavailable):
                await checkpoints.write([(topic, "g")], 7)
            with pytest.raises(BrokerUnavailable):
                await checkpoints.read([(topic, "g")])
        finally:
            servers.replica.resume()


@pytest.mark.full
async def test_the_rollback_of_one_shard_lowers_the_checkpoint(servers: RedisServers) -> None:
    settings = read_settings(servers.cluster_url, {})
    topic = await declare(settings, "g")

    async with open_checkpoints(settings) as checkpoints, open_servers(settings) as cluster:
        await checkpoints.write([(topic, "g")], 7)
        assert await checkpoints.read([(topic, "g")]) == [7]

        key = PartitionKeys(topic, 2, "g").state
        await cluster.call(key, "HSET", key, "checkpoint", 3)
        assert await checkpoints.read([(topic, "g")]) == [3]


async def test_the_stream_of_an_external_topic_is_not_touched(servers: RedisServers) -> None:
    stream = f"invoices-{uuid.uuid4()}"
    external = Foreign(read=lambda message: message)
    backend = RedisBackend(servers.url).with_foreign({stream: external})
    async with backend.storage() as storage:
        await storage.declare([TopicSpec(stream, (GroupSpec("g"),), foreign=external)])

    with servers.client(servers.primary) as primary:
        before = primary.dump(stream)
        async with backend.checkpoints() as checkpoints:
            await checkpoints.write([(stream, "g")], 7)
            assert await checkpoints.read([(stream, "g")]) == [7]
        assert primary.dump(stream) == before


async def test_the_documented_permissions_of_a_worker_suffice(servers: RedisServers, topic: str) -> None:
    with user(servers, [*PERMISSIONS["all tasks"], *PERMISSIONS["consume"]]) as settings:
        async with open_checkpoints(settings) as checkpoints:
            await checkpoints.write([(topic, "g")], 7)
            assert await checkpoints.read([(topic, "g")]) == [7]
