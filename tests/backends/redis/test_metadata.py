"""The shared metadata on Redis: replicas, full memory, deployments and permissions (S8)."""

from __future__ import annotations

import pytest

from reliamq import Reliamq, Settings
from reliamq.spi import BrokerUnavailable, GroupSpec, NotPermitted, TopicSpec
from reliamq_redis.catalog.metadata import open_metadata
from reliamq_redis.catalog.names import METADATA
from reliamq_redis.settings import RedisSettings, read_settings
from reliamq_redis.storage.storage import open_storage
from tests.backends.redis.test_permissions import PERMISSIONS, permissions_of_0_2, url_of, user
from tests.backends.redis.versions import on_every_version
from tests.support.broker_app import Order
from tests.support.servers.redis import RedisServers

pytestmark = pytest.mark.anyio


async def write_and_delete(settings: RedisSettings) -> None:
    async with open_metadata(settings) as metadata:
        assert await metadata.write("name", b"value", revision=0)
        assert (await metadata.read())["name"].value == b"value"
        await metadata.delete("name")
        assert await metadata.read() == {}


async def test_reading_creates_nothing_and_deleting_leaves_nothing(
    servers: RedisServers, settings: RedisSettings
) -> None:
    with servers.client(servers.primary) as primary:
        async with open_metadata(settings) as metadata:
            assert await metadata.read() == {}
        assert not primary.exists(METADATA)

        await write_and_delete(settings)
        assert not primary.exists(METADATA)


async def test_reads_and_writes_share_one_connection(servers: RedisServers, settings: RedisSettings) -> None:
    with servers.client(servers.primary) as primary:
        before = primary.info("stats")["total_connections_received"]
        await write_and_delete(settings)
        assert primary.info("stats")["total_connections_received"] == before + 1


@on_every_version
async def test_a_replica_is_not_read(servers: RedisServers) -> None:
    replica = read_settings(f"redis://127.0.0.1:{servers.ports[servers.replica].plain}", {})
    async with open_metadata(replica) as metadata:
        with pytest.raises(BrokerUnavailable, match="is a replica"):
            await metadata.read()


@pytest.mark.full
@on_every_version
async def test_a_write_is_not_confirmed_without_the_replica(servers: RedisServers, settings: RedisSettings) -> None:
    async with open_metadata(settings.model_copy(update={"request_timeout_seconds": 1})) as metadata:
        servers.replica.pause()
        try:
            with pytest.raises(BrokerUnavailable):
                await metadata.write("name", b"value", revision=0)
        finally:
            servers.replica.resume()


@pytest.mark.parametrize("durability", ["development", "fsynced"])
@pytest.mark.parametrize("permissions", [["+@all"], ["+@all", "-@dangerous"]], ids=["with INFO", "without INFO"])
async def test_writes_wait_for_no_more_than_the_durability_requires(
    servers: RedisServers, durability: str, permissions: list[str]
) -> None:
    with user(servers, permissions) as settings:
        backend = Reliamq(Settings(broker=f"{url_of(settings)}?replicas=2", durability=durability)).backend

        assert await backend.read_identity()
        async with backend.metadata() as metadata:
            assert await metadata.write("name", b"value", revision=0)


async def test_a_replicated_topic_makes_writes_wait_for_the_replicas(servers: RedisServers) -> None:
    app = Reliamq(Settings(broker=f"{servers.url}?replicas=2&request_timeout_seconds=0.2", durability="development"))
    app.topic("orders", Order, durability="replicated")

    async with app.backend.metadata() as metadata:
        with pytest.raises(BrokerUnavailable):
            await metadata.write("name", b"value", revision=0)


async def test_a_server_whose_memory_is_full_accepts_writes(servers: RedisServers, settings: RedisSettings) -> None:
    """A full server is a reason to migrate."""
    with servers.client(servers.primary) as primary:
        primary.config_set("maxmemory", 1)
        try:
            await write_and_delete(settings)
        finally:
            primary.config_set("maxmemory", 0)


@pytest.mark.full
@pytest.mark.parametrize("url", ["sentinel_url", "cluster_url"])
async def test_metadata_works_on_every_deployment(servers: RedisServers, url: str) -> None:
    await write_and_delete(read_settings(getattr(servers, url), {"request_timeout_seconds": 30}))


@on_every_version
async def test_every_user_reads_and_the_documented_permissions_suffice_to_write(servers: RedisServers) -> None:
    for permissions in (permissions_of_0_2("consume"), [*PERMISSIONS["all tasks"], *PERMISSIONS["write metadata"]]):
        with user(servers, permissions) as writer:
            await write_and_delete(writer)

    with user(servers, permissions_of_0_2("publish, relay")) as publisher:
        async with open_metadata(publisher) as metadata:
            assert await metadata.read() == {}
            with pytest.raises(NotPermitted):
                await metadata.write("name", b"value", revision=0)


async def test_the_audit_reports_metadata_that_expires(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    async with open_metadata(settings) as metadata, open_storage(settings) as storage:
        await metadata.write("name", b"value", revision=0)
        with servers.client(servers.primary) as primary:
            primary.expire(METADATA, 3600)

        findings = await storage.audit([TopicSpec(topic, (GroupSpec("g"),))])

    assert [finding.setting for finding in findings if "metadata" in finding.subject] == ["expires"]
