"""The parts of a process share connections, without holding up or breaking each other."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path

import anyio
import pytest
from aiokafka.conn import AIOKafkaConnection
from aiokafka.errors import NodeNotReadyError
from aiokafka.protocol.fetch import FetchRequest
from aiokafka.protocol.metadata import MetadataRequest

from reliamq import BrokerUnavailable
from reliamq.runtime.client_cache import ClientCache
from reliamq.spi import GroupSpec, TopicSpec
from reliamq_kafka.backend import KafkaBackend
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import group_id
from reliamq_kafka.wire.consumers import open_consumer
from reliamq_kafka.wire.offsets import StableOffsetsRequest
from reliamq_kafka.wire.private.client import client_of
from reliamq_kafka.wire.shared_admin import shared_admin
from tests.integrations.ui.conftest import Shop
from tests.support.broker_app import Broker, Order, make_app, running_worker
from tests.support.servers.kafka import KafkaCluster
from tests.support.servers.proxy import Proxy
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually
from tests.system.migration.brokers import run_broker

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka"), pytest.mark.usefixtures("kafka_connections_closed")]

GROUPS = 4
CLIENTS_PER_PROCESS = 5
"""The admin client, its reads for maintenance jobs, the shared fetch, and the producers of messages and checkpoints."""


@pytest.mark.full
async def test_a_worker_holds_no_more_connections_than_documented(
    kafka: KafkaCluster, broker: Broker, proxies: Sequence[Proxy], tmp_path: Path
) -> None:
    app = make_app(broker, tmp_path, url=kafka.proxied_url)
    topic = app.topic(f"connections-{uuid.uuid4()}", Order)
    handled = list[Order]()

    async def handle(order: Order) -> None:
        handled.append(order)

    for number in range(GROUPS):
        app.handler(topic, group=f"group-{number}", effects="repeatable")(handle)

    def count_connections() -> int:
        return sum(proxy.connections for proxy in proxies)

    brokers = len(proxies)
    limit = GROUPS + CLIENTS_PER_PROCESS * brokers + 1  # and one that writes the metadata

    async with app, running_worker(app), app.backend.status():
        await topic.publish(Order(number=1, account="a"))
        await eventually(lambda: len(handled) == GROUPS)

        await eventually(lambda: count_connections() <= limit, describe=count_connections)


async def test_a_request_that_waits_for_replicas_does_not_hold_up_others(
    settings: KafkaSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = AIOKafkaConnection.send
    waiting = list[AIOKafkaConnection]()

    def stall_stable_reads(connection, request, expect_response=True):
        """Make the broker keep the connection busy, with a fetch that waits for more data than there is."""
        if isinstance(request, StableOffsetsRequest):
            waiting.append(connection)
            request = FetchRequest(20_000, 1000, 1000, 0, [(topic, [(0, 0, 1000)])])
        return send(connection, request, expect_response)

    monkeypatch.setattr(AIOKafkaConnection, "send", stall_stable_reads)

    async with shared_admin(settings) as first, shared_admin(settings) as second:
        assert first is second
        stalled = asyncio.create_task(first.commits(group_id(topic, "g"), topic, [0], stable=True))
        await eventually(lambda: waiting)

        assert await second.committed(group_id(topic, "g"), topic, [0]) == {0: 0}
        assert not stalled.done()

        stalled.cancel()
        await asyncio.wait({stalled})
        assert not waiting[0].connected()


async def test_a_slow_read_of_a_maintenance_job_does_not_hold_up_others(
    settings: KafkaSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = AIOKafkaConnection.send
    replies = []

    def stall_fetches(connection, request, expect_response=True):
        if not isinstance(request, FetchRequest):
            return send(connection, request, expect_response)

        waiting_fetch = FetchRequest(20_000, 1000, 1000, 0, [(topic, [(0, 0, 1000)])])
        replies.append(asyncio.ensure_future(send(connection, waiting_fetch)))
        return replies[-1]

    monkeypatch.setattr(AIOKafkaConnection, "send", stall_fetches)

    async with shared_admin(settings) as admin:
        log = await admin.only_log(topic)
        with ClientCache().activated():
            stalled = asyncio.create_task(admin.read_batches(log, 0, 1000))
        await eventually(lambda: replies)

        assert await admin.only_log(topic) == log
        assert not replies[0].done()

        stalled.cancel()
        await asyncio.wait({stalled})


@pytest.fixture
def unused_kafka() -> Iterator[str]:
    with run_broker("kafka") as node:
        yield node.url


@pytest.mark.full("kafka")
async def test_a_monitor_needs_no_new_connection_for_the_first_dead_letter(
    unused_kafka: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    connect = AIOKafkaConnection.connect
    opened = []

    def record(connection):
        opened.append(connection)
        return connect(connection)

    monkeypatch.setenv("RELIAMQ_DURABILITY", "development")
    shop = Shop(tmp_path, broker=unused_kafka)
    await shop.app.declare()

    with ClientCache().activated():
        async with KafkaBackend(unused_kafka).status() as monitor:
            await monitor.read(shop.app.specs())
            await shop.add_dead_letters([shop.dead_letter(1)])

            monkeypatch.setattr(AIOKafkaConnection, "connect", record)
            (group,) = await monitor.read(shop.app.specs())

    assert (group.dead_letters, opened) == (1, [])


async def test_a_lookup_overtakes_most_of_many_reads_of_record_batches(settings: KafkaSettings, topic: str) -> None:
    async with shared_admin(settings) as admin, asyncio.TaskGroup() as tasks:
        log = await admin.only_log(topic)
        reads = [tasks.create_task(admin.read_batches(log, 0, 1)) for _ in range(50)]
        await reads[0]

        await admin.logs_on(log.leader, topic, [0])
        assert not reads[-1].done()


@pytest.mark.parametrize("ending", ["error", "cancellation"])
async def test_the_admin_client_outlives_the_user_that_opened_it(settings: KafkaSettings, ending: str) -> None:
    is_open = asyncio.Event()
    must_fail = asyncio.Event()

    async def open_and_fail() -> None:
        async with shared_admin(settings):
            is_open.set()
            await must_fail.wait()
            raise BrokerUnavailable(settings.url, "one subscription has failed")

    opener = asyncio.create_task(open_and_fail())
    await is_open.wait()

    async with shared_admin(settings) as admin:
        if ending == "error":
            must_fail.set()
        else:
            opener.cancel()
        await asyncio.gather(opener, return_exceptions=True)

        assert await admin.brokers()
        async with shared_admin(settings) as later:
            assert later is admin


async def test_a_late_lookup_does_not_reconnect_a_closed_admin_client(settings: KafkaSettings) -> None:
    async with shared_admin(settings) as admin:
        broker, *_ = await admin.brokers()

    with pytest.raises(NodeNotReadyError):
        await admin.failover.send(broker.number, MetadataRequest([]))


async def test_a_late_request_does_not_reconnect_a_stopped_consumer(settings: KafkaSettings) -> None:
    async with open_consumer(settings) as consumer:
        client = client_of(consumer)

    with pytest.raises(NodeNotReadyError):
        await client.send(client.get_random_node(), MetadataRequest([]))


async def test_opening_reports_an_outage_although_the_admin_client_is_open(
    kafka: KafkaCluster, topic: str, proxies: Sequence[Proxy]
) -> None:
    backend = KafkaBackend(kafka.proxied_url, kafka.options)

    async def read_open_error() -> str:
        try:
            async with backend.status():
                return ""
        except BrokerUnavailable as error:
            return str(error)

    async with backend.status() as reader:
        for proxy in proxies:
            proxy.refuse()
        assert "connection refused" in await eventually(read_open_error)

        for proxy in proxies:
            proxy.accept()
        with anyio.fail_after(TIMEOUT_SECONDS):
            (status,) = await reader.read([TopicSpec(topic, (GroupSpec("g"),))])
        assert status.unfinished == 0
