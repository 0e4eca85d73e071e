"""The RabbitMQ test servers isolate tests from each other, and recover from killed and paused nodes."""

from __future__ import annotations

import asyncio
import ssl
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from urllib.error import HTTPError

import psutil
import pytest
from aio_pika import Message, connect
from aio_pika.abc import AbstractChannel, AbstractConnection, AbstractQueue
from aio_pika.exceptions import AMQPError, ChannelInvalidStateError, ChannelNotFoundEntity

from reliamq_rabbitmq.catalog.propagation import wait_for_queue_registration
from reliamq_rabbitmq.settings import read_settings
from tests.support.servers.cluster import is_listening
from tests.support.servers.proxy import Proxy
from tests.support.servers.rabbitmq import OldRabbitmqCluster, RabbitmqCluster
from tests.support.servers.restorable_rabbitmq import run_restorable_rabbitmq
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]


def running(cluster: RabbitmqCluster) -> set[str]:
    return {node["name"] for node in cluster.call("nodes") if node["running"]}


def is_alarmed(cluster: RabbitmqCluster) -> bool:
    try:
        cluster.call("health/checks/alarms")
    except HTTPError:
        return True
    return False


@asynccontextmanager
async def connected(cluster: RabbitmqCluster, node: int = 0) -> AsyncIterator[AbstractConnection]:
    connection = await connect(cluster.amqp_url(node), timeout=TIMEOUT_SECONDS)
    async with connection:
        yield connection


async def declare(channel: AbstractChannel, name: str, members: int = 3) -> AbstractQueue:
    return await channel.declare_queue(
        name, durable=True, arguments={"x-queue-type": "quorum", "x-quorum-initial-group-size": members}
    )


async def declare_with_messages(cluster: RabbitmqCluster, count: int) -> str:
    """Declare a quorum queue, publish confirmed messages to it, and return its name."""
    name = f"test-{uuid.uuid4()}"
    async with connected(cluster) as connection:
        channel = await connection.channel()
        await declare(channel, name)
        for _ in range(count):
            await channel.default_exchange.publish(Message(b"x"), name)
    return name


async def delete(cluster: RabbitmqCluster, name: str) -> int:
    """Delete a queue, and return its message count."""
    async with connected(cluster) as connection:
        queue = await declare(await connection.channel(), name)
        await queue.delete(if_unused=False, if_empty=False)
    return queue.declaration_result.message_count or 0


async def test_a_test_cannot_see_the_queues_of_another_and_leaves_none_behind(rabbitmq: RabbitmqCluster) -> None:
    assert read_settings(rabbitmq.url, {}).virtual_host == rabbitmq.virtual_host != "/"
    assert rabbitmq.call(f"queues/{rabbitmq.virtual_host}") == []

    with rabbitmq.isolated() as other_test:
        name = await declare_with_messages(other_test, 1)
        async with connected(rabbitmq) as connection:
            channel = await connection.channel()
            with pytest.raises(ChannelNotFoundEntity):
                await channel.get_queue(name)

    assert {"name": name} not in rabbitmq.call("queues?columns=name")


def test_the_nodes_and_epmd_listen_only_on_loopback(rabbitmq: RabbitmqCluster) -> None:
    for server in (rabbitmq.epmd, *rabbitmq.nodes):
        sockets = psutil.Process(server.pid).net_connections()
        addresses = {socket.laddr.ip for socket in sockets if socket.status == psutil.CONN_LISTEN}
        assert addresses - {"::1"} == {"127.0.0.1"}


@pytest.mark.soak
async def test_three_nodes_run(rabbitmq: RabbitmqCluster) -> None:
    assert running(rabbitmq) == {"rq1@localhost", "rq2@localhost", "rq3@localhost"}


@pytest.mark.soak
async def test_a_killed_node_leaves_the_cluster_and_returns(breakable_rabbitmq: RabbitmqCluster) -> None:
    node = breakable_rabbitmq.nodes[0]
    assert psutil.Process(node.pid).name() == "beam.smp"  # not a shell that waits for it
    node.kill()
    assert not node.running

    await eventually(lambda: "rq1@localhost" not in running(breakable_rabbitmq))
    await asyncio.to_thread(breakable_rabbitmq.start)

    assert "rq1@localhost" in running(breakable_rabbitmq)


@pytest.mark.soak
async def test_the_health_check_waits_for_the_queues_of_a_restarted_node(breakable_rabbitmq: RabbitmqCluster) -> None:
    name = await declare_with_messages(breakable_rabbitmq, 1)
    breakable_rabbitmq.nodes[0].kill()
    assert (breakable_rabbitmq.virtual_host, name) in breakable_rabbitmq.critical_queues()

    breakable_rabbitmq.nodes[0].start()
    await asyncio.to_thread(breakable_rabbitmq.wait_until_healthy)

    assert (breakable_rabbitmq.virtual_host, name) not in breakable_rabbitmq.critical_queues()
    assert await delete(breakable_rabbitmq, name) == 1


@pytest.fixture
def old_cluster(tmp_path: Path) -> Iterator[OldRabbitmqCluster]:
    OldRabbitmqCluster.prepare(tmp_path)
    cluster = OldRabbitmqCluster.of(tmp_path)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


@pytest.mark.soak
async def test_a_permanently_stopped_queue_member_is_restarted(
    old_cluster: OldRabbitmqCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens on RabbitMQ 3.10. The management API of 4.0 would list a stopped member as online."""
    monkeypatch.setattr("tests.support.servers.rabbitmq.MEMBER_RESTART_SECONDS", 3.0)
    name = await declare_with_messages(old_cluster, 1)
    old_cluster.evaluate(f"ra:stop_server(quorum_queues, {{'%2F_{name}', rq3@localhost}})", old_cluster.nodes[2])
    await eventually(lambda: ("/", name) in old_cluster.critical_queues())

    await asyncio.to_thread(old_cluster.wait_until_healthy)

    assert not old_cluster.critical_queues()
    assert await delete(old_cluster, name) == 1


@pytest.mark.soak
async def test_the_health_check_ignores_a_queue_with_one_member(rabbitmq: RabbitmqCluster) -> None:
    async with connected(rabbitmq) as connection:
        queue = await declare(await connection.channel(), f"test-{uuid.uuid4()}", members=1)
        await asyncio.to_thread(rabbitmq.wait_until_healthy)
        await queue.delete(if_unused=False, if_empty=False)


@pytest.mark.soak
async def test_a_paused_node_does_not_reply_until_it_is_resumed(breakable_rabbitmq: RabbitmqCluster) -> None:
    breakable_rabbitmq.nodes[0].pause()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(2), connected(breakable_rabbitmq):
            pass
    assert breakable_rabbitmq.nodes[0].running
    breakable_rabbitmq.nodes[0].resume()

    async with connected(breakable_rabbitmq):
        pass
    await asyncio.to_thread(breakable_rabbitmq.wait_until_healthy)


@pytest.mark.soak
async def test_confirmed_messages_survive_killing_all_nodes(breakable_rabbitmq: RabbitmqCluster) -> None:
    name = await declare_with_messages(breakable_rabbitmq, 20)
    await wait_for_queue_registration()
    for node in breakable_rabbitmq.nodes:
        node.kill()
    await asyncio.to_thread(breakable_rabbitmq.start)
    await asyncio.to_thread(breakable_rabbitmq.wait_until_healthy)

    assert await delete(breakable_rabbitmq, name) == 20


@pytest.mark.soak
async def test_a_client_authenticates_over_tls(rabbitmq: RabbitmqCluster) -> None:
    url = rabbitmq.secure_url.replace("rabbitmqs://", "amqps://").partition(",")[0]
    context = ssl.create_default_context(cafile=str(rabbitmq.certificate_authority))
    connection = await connect(f"{url}/", ssl_context=context)
    await connection.close()


@pytest.mark.soak
async def test_the_proxy_cuts_a_client_off(rabbitmq: RabbitmqCluster) -> None:
    ports = rabbitmq.ports[0]
    with Proxy(ports.proxied, ports.plain) as proxy:
        connection = await connect(f"amqp://guest:guest@127.0.0.1:{ports.proxied}/")
        channel = await connection.channel()
        await asyncio.to_thread(proxy.cut)
        # The last error occurs if the client notices the cut before the request
        with pytest.raises((AMQPError, ConnectionError, ChannelInvalidStateError)):
            await declare(channel, "unused")
        await connection.close()
        assert proxy.bytes_up
        assert proxy.bytes_down


@pytest.mark.soak
async def test_a_node_short_of_memory_raises_its_alarm(breakable_rabbitmq: RabbitmqCluster) -> None:
    node = breakable_rabbitmq.nodes[0]
    try:
        breakable_rabbitmq.evaluate('vm_memory_monitor:set_vm_memory_high_watermark({absolute, "1MB"})', node)
        await eventually(lambda: is_alarmed(breakable_rabbitmq))
    finally:
        breakable_rabbitmq.evaluate('vm_memory_monitor:set_vm_memory_high_watermark({absolute, "2GB"})', node)
    await eventually(lambda: not is_alarmed(breakable_rabbitmq))


@pytest.mark.soak
def test_stopping_a_node_also_stops_epmd(tmp_path: Path) -> None:
    with run_restorable_rabbitmq(tmp_path) as broker:
        port = broker.cluster.ports[0].epmd
        assert is_listening(port)

    assert not is_listening(port)
