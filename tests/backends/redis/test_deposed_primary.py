"""Clients that can reach both sides of a partition: a deposed primary with its Sentinel, and the new primary."""

from collections.abc import Iterator
from contextlib import ExitStack, aclosing
from pathlib import Path

import anyio
import pytest

from reliamq.runtime.client_cache import ClientCache
from reliamq.spi import Ack, Confirmation, Durability, GroupSpec, Subscription, TopicSpec
from reliamq_redis.catalog.groups import list_groups
from reliamq_redis.catalog.metadata import open_metadata
from reliamq_redis.consuming.subscription import open_subscription
from reliamq_redis.publisher import open_publisher
from reliamq_redis.settings import RedisSettings, read_settings
from reliamq_redis.storage.storage import open_storage
from reliamq_redis.wire.servers import open_servers
from tests.backends.redis.helpers import LEASE, deadline_in, make_message, receive
from tests.support.servers.cluster import free_ports, is_listening
from tests.support.servers.own_redis import PORTS, OwnServer
from tests.support.servers.process import ServerProcess, wait_for_servers
from tests.support.servers.proxy import Proxy
from tests.support.servers.redis import RedisServers
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.full, pytest.mark.anyio]

TOPIC = "orders"
OPTIONS = {"replicas": 0, "partitions": 1, "member_timeout_seconds": 3}


class SplitDeployment:
    """Two primaries that cannot see each other. The Sentinels of the new one have the higher configuration epoch."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder = folder
        self._stack = stack
        self.ports = free_ports(3, PORTS)
        self.old = self._start_server("old")
        self.new = self._start_server("new")

        addresses = ",".join(f"127.0.0.1:{port}" for port in self.ports)
        self.settings = read_settings(f"redis+sentinel://{addresses}/main", OPTIONS)

    def start_minority(self) -> None:
        self._start_sentinel(self.ports[0], self.old, epoch=0)

    def start_majority(self) -> None:
        for port in self.ports[1:]:
            self._start_sentinel(port, self.new, epoch=1)

    def _start_server(self, name: str) -> OwnServer:
        server = OwnServer(self._folder / name, "redis")
        self._stack.callback(server.process.kill)
        return server

    def _start_sentinel(self, port: int, primary: OwnServer, epoch: int) -> None:
        folder = self._folder / f"sentinel-{port}"
        folder.mkdir()
        (folder / "sentinel.conf").write_text(f"""
            port {port}
            bind 127.0.0.1
            sentinel monitor main 127.0.0.1 {primary.port} 2
            sentinel config-epoch main {epoch}
        """)

        process = ServerProcess(folder.name, folder, [RedisServers.server_program(), "sentinel.conf", "--sentinel"])
        self._stack.callback(process.kill)
        process.start()
        wait_for_servers(lambda: is_listening(port), TIMEOUT_SECONDS, [process])


@pytest.fixture
def split(tmp_path: Path) -> Iterator[SplitDeployment]:
    with ExitStack() as stack:
        yield SplitDeployment(tmp_path, stack)


def direct(server: OwnServer) -> RedisSettings:
    return read_settings(f"redis://127.0.0.1:{server.port}", OPTIONS)


async def declare(settings: RedisSettings) -> None:
    async with open_storage(settings) as storage:
        await storage.declare([TopicSpec(TOPIC, (GroupSpec("g"),), durability=Durability.FSYNCED)])


async def publish(settings: RedisSettings, text: str) -> None:
    async with open_publisher(settings) as publisher:
        [outcome] = await publisher.send([make_message(TOPIC, text)], deadline=deadline_in(TIMEOUT_SECONDS))
    assert isinstance(outcome, Confirmation)


async def consume(consumer: Subscription) -> list[bytes]:
    """Acknowledge the next delivery, and return its body in a list."""
    deliveries = await receive(consumer, 1, retry=True)
    await consumer.settle([Ack(delivery) for delivery in deliveries])
    return [delivery.message.body for delivery in deliveries]


async def test_a_new_client_ignores_the_sentinel_that_missed_the_failover(split: SplitDeployment) -> None:
    split.start_minority()
    split.start_majority()
    await declare(direct(split.old))
    await declare(direct(split.new))

    for number in range(20):
        await publish(split.settings, str(number))

    assert split.new("XLEN", "reliamq:{orders/0}") == 20


async def test_a_consumer_leaves_a_deposed_primary_that_is_still_reachable(split: SplitDeployment) -> None:
    split.start_minority()
    await declare(direct(split.old))
    await declare(direct(split.new))
    await publish(direct(split.old), "before the failover")

    async with open_subscription(split.settings, TOPIC, "g", LEASE) as consumer:
        assert await consume(consumer) == [b"before the failover"]

        await anyio.to_thread.run_sync(split.start_majority)
        await publish(direct(split.new), "after the failover")

        assert await consume(consumer) == [b"after the failover"]


async def test_metadata_is_not_read_from_a_deposed_primary(split: SplitDeployment) -> None:
    split.start_minority()
    async with open_metadata(split.settings) as reader, open_metadata(direct(split.new)) as writer:
        assert await reader.read() == {}

        await anyio.to_thread.run_sync(split.start_majority)
        assert await writer.write("route", b"new", revision=0)

        assert (await reader.read())["route"].value == b"new"


async def test_maintenance_jobs_leave_a_deposed_primary_that_is_still_reachable(split: SplitDeployment) -> None:
    split.start_minority()
    await declare(direct(split.new))

    async with aclosing(ClientCache()) as cache:
        with cache.activated():
            before = await list_groups(split.settings, [TOPIC], ())
            await anyio.to_thread.run_sync(split.start_majority)
            after = await list_groups(split.settings, [TOPIC], ())

    assert (before[TOPIC].names, after[TOPIC].names) == (set(), {"g"})


async def test_the_slowest_sentinel_keeps_its_connection(split: SplitDeployment) -> None:
    split.start_minority()
    split.start_majority()
    slow, *others = split.ports

    with Proxy(free_ports(1, PORTS)[0], slow) as proxy:
        proxy.delay(0.05)
        addresses = ",".join(f"127.0.0.1:{port}" for port in (proxy.listen, *others))
        async with open_metadata(read_settings(f"redis+sentinel://{addresses}/main", OPTIONS)) as metadata:
            for _ in range(5):  # each read asks the Sentinels
                await metadata.read()
            await eventually(lambda: proxy.bytes_down)

        assert proxy.accepted == 1


async def test_a_client_warns_if_it_can_no_longer_ask_any_sentinel(
    split: SplitDeployment, caplog: pytest.LogCaptureFixture
) -> None:
    split.start_minority()

    async def has_warned() -> bool:
        await servers.call(TOPIC, "PING")
        return "a failover may go unnoticed" in caplog.text

    with Proxy(free_ports(1, PORTS)[0], split.ports[0]) as proxy:
        async with open_servers(read_settings(f"redis+sentinel://127.0.0.1:{proxy.listen}/main", OPTIONS)) as servers:
            proxy.refuse()
            await eventually(has_warned)
