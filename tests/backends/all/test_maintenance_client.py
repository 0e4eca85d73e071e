"""Maintenance jobs share their connections to a broker, and get the same answers as a new client."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, suppress
from socket import SHUT_RDWR, socket

import anyio
import pytest

from reliamq.backends import open_backend
from reliamq.brokers import brokers_of
from reliamq.brokers.maintenance import connect_maintenance_clients
from reliamq.runtime.client_cache import ClientCache
from reliamq.spi import Backend, BrokerUnavailable, Durability, GroupSpec, TopicSpec
from tests.support.broker_app import Broker
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full]

Job = Callable[[], Awaitable[set[str]]]


@pytest.fixture
def sockets(monkeypatch: pytest.MonkeyPatch) -> list[socket]:
    """The sockets that the event loop connects."""
    connected = []
    connect = asyncio.SelectorEventLoop.sock_connect

    def record(loop, sock, address):
        connected.append(sock)
        return connect(loop, sock, address)

    monkeypatch.setattr(asyncio.SelectorEventLoop, "sock_connect", record)
    return connected


def open_broker(broker: Broker) -> Backend:
    return open_backend(broker.url_with(partitions=2))


async def declare(broker: Broker, topic: str, group: str) -> TopicSpec:
    spec = TopicSpec(topic, (GroupSpec(group),), durability=Durability.DEVELOPMENT)
    async with open_broker(broker).storage() as storage:
        await storage.declare([spec])
    return spec


@pytest.fixture
async def job(broker: Broker, topic: str, sockets: list[socket]) -> AsyncIterator[Job]:
    """A function that makes every kind of read as a job, and returns the topic's groups. It has run once."""
    spec = await declare(broker, topic, "first")
    backend = open_broker(broker)
    identity = await backend.read_identity()
    cache = ClientCache()

    async def read_all() -> set[str]:
        with cache.activated():
            assert await backend.read_identity() == identity
            assert (topic, "first") in await backend.list_pending([(topic, "first")])
            async with backend.status() as status:
                assert [group.unfinished for group in await status.read([spec])] == [0]
            async with backend.dead_letters() as dead_letters:
                assert not await dead_letters.find(topic=topic)
            return (await backend.list_groups([topic]))[topic].names

    async with backend.metadata(), aclosing(cache):  # every worker and relay has the metadata open
        with cache.activated():
            await connect_maintenance_clients(brokers_of(backend))
        await read_all()
        yield read_all


async def test_concurrent_jobs_open_no_connection_and_see_a_new_group(
    job: Job, broker: Broker, topic: str, sockets: list[socket]
) -> None:
    await declare(broker, topic, "second")
    sockets.clear()

    assert await asyncio.gather(job(), job(), job(), job()) == 4 * [{"first", "second"}]
    if not (broker.name == "kafka" and "," in broker.url):  # a client connects to each node when it first needs it
        assert not sockets


async def test_jobs_reconnect(job: Job, sockets: list[socket]) -> None:
    for each in sockets:
        if each.fileno() >= 0:
            each.shutdown(SHUT_RDWR)

    async def try_job() -> set[str] | None:
        with suppress(BrokerUnavailable):
            return await job()

    assert await eventually(try_job) == {"first"}


async def test_a_cancelled_job_does_not_disturb_another(job: Job) -> None:
    async def cancel_after(seconds: float) -> None:
        with anyio.move_on_after(seconds):
            await job()

    for step in range(20):
        _, groups = await asyncio.gather(cancel_after(0.001 * 1.4**step), job())
        assert groups == {"first"}
