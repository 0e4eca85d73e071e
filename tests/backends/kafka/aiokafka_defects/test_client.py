"""Defects of aiokafka's network client and protocol classes that show without a broker."""

import asyncio
import logging
import struct
from contextlib import suppress
from types import SimpleNamespace

import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition, errors
from aiokafka.client import AIOKafkaClient
from aiokafka.conn import create_conn
from aiokafka.producer.transaction_manager import TransactionManager
from aiokafka.protocol.admin import DescribeGroupsRequest_v3
from aiokafka.protocol.commit import OffsetFetchRequest
from aiokafka.protocol.metadata import MetadataRequest, MetadataResponse_v1

from tests.backends.kafka.test_closing import API_VERSIONS, tls_contexts

pytestmark = pytest.mark.anyio

TIMEOUT_SECONDS = 40


class FakeConnection:
    def __init__(self, network):
        self.network = network
        self.is_open = True

    def connected(self):
        return self.is_open

    def close(self, reason=None):
        self.is_open = False
        return asyncio.gather()

    async def send(self, request, expect_response=True):
        self.network.requests.append(request)
        await time_out_if_silent(self.network)
        return MetadataResponse_v1([(number, "127.0.0.1", number, None) for number in self.network.brokers], 1, [])


async def time_out_if_silent(network):
    if network.is_silent:
        await asyncio.sleep(TIMEOUT_SECONDS)
        raise TimeoutError


@pytest.fixture
def network(virtual_time, monkeypatch):
    """Replaces the sockets to two brokers. Connecting takes a second."""
    network = SimpleNamespace(brokers=[1, 2], is_silent=False, attempted_at=[], connections=[], requests=[])

    async def connect(*_, **__):
        network.attempted_at.append(asyncio.get_running_loop().time())
        await asyncio.sleep(1)
        await time_out_if_silent(network)
        network.connections.append(FakeConnection(network))
        return network.connections[-1]

    monkeypatch.setattr("aiokafka.client.create_conn", connect)
    return network


@pytest.fixture
async def client(network):
    client = AIOKafkaClient(bootstrap_servers=["127.0.0.1:1", "127.0.0.1:2"])
    await client.bootstrap()
    network.attempted_at.clear()
    network.requests.clear()
    yield client
    await client.close()


async def test_a_silent_bootstrap_server_delays_the_next_by_a_whole_timeout(client, network):
    """`bootstrap.request_brokers`"""
    network.is_silent = True
    with pytest.raises(errors.KafkaConnectionError):
        await client.bootstrap()

    assert network.attempted_at[1] - network.attempted_at[0] >= TIMEOUT_SECONDS


async def test_a_failed_bootstrap_does_not_name_its_cause(client, network):
    """`diagnosis.unreachable`"""
    network.is_silent = True
    with pytest.raises(errors.KafkaConnectionError) as raised:
        await client.bootstrap()

    assert raised.value.__cause__ is None
    assert "time" not in str(raised.value).lower()


async def test_connecting_to_a_silent_broker_blocks_connecting_to_others(client, network):
    """`Failover._connect`"""
    network.is_silent = True
    await asyncio.gather(client.ready(1), client.ready(2))

    assert network.attempted_at[1] - network.attempted_at[0] >= TIMEOUT_SECONDS


async def test_a_request_that_times_out_during_a_reconnection_raises_key_error(client, network):
    """`Failover._connect`"""
    await client.ready(1)
    network.is_silent = True
    sending = asyncio.create_task(client.send(1, MetadataRequest([])))
    await asyncio.sleep(1)

    network.connections[-1].close()
    await client.ready(1)

    with pytest.raises(KeyError):
        await sending


async def test_every_failed_connection_attempt_is_logged_as_an_error(client, network, caplog):
    """`client_log.limit_client_log`, which is inactive at the level DEBUG"""
    with caplog.at_level(logging.DEBUG, "aiokafka"):
        for _ in range(10):
            await client.ready(3)

    assert sum(record.levelno == logging.ERROR for record in caplog.records) >= 10


async def test_metadata_comes_from_a_single_broker(client, network):
    """`Failover._collect_responses`"""
    await client.force_metadata_update()

    assert len(network.requests) == 1


async def test_metadata_requests_create_missing_topics(client, network):
    """`Failover._update_metadata`"""
    await client.add_topic("deleted")

    assert network.requests[0].prepare({MetadataRequest.API_KEY: (0, 99)}).allow_auto_topic_creation


async def test_the_connection_to_a_fenced_broker_stays_open(client, network):
    """`Failover._abandon_unlisted`"""
    await client.ready(2)
    connection = network.connections[-1]

    network.brokers = [1]
    await client.force_metadata_update()

    assert connection.connected()


async def test_closing_misses_a_connection_that_is_being_opened(client, network):
    """`private.client.close_with_connections`"""
    await asyncio.gather(client.ready(1), client.close())

    assert network.connections[-1].connected()


async def test_a_consumer_that_was_stopped_while_starting_cannot_be_stopped_again(network):
    """`Consumer.reset_closed`"""
    consumer = AIOKafkaConsumer(bootstrap_servers="127.0.0.1:1")
    await asyncio.gather(consumer.start(), consumer.stop())
    await asyncio.sleep(1)

    await consumer.stop()

    assert not consumer._fetcher.error_future.done()
    consumer._closed = False
    await consumer.stop()


async def test_sequence_numbers_become_negative():
    """`private.producer.wrap_sequence_numbers`"""
    manager = TransactionManager(None, 0)
    partition = TopicPartition("orders", 0)

    manager.increment_sequence_number(partition, 2**31 - 1)
    manager.increment_sequence_number(partition, 1)

    assert manager.sequence_number(partition) < 0


@pytest.mark.parametrize("code", [87, 88])
def test_an_error_code_is_unknown(code):
    """`errors.InvalidRecordError` and `offsets.UnstableOffsetCommit`"""
    assert code not in [getattr(error, "errno", None) for error in vars(errors).values()]


@pytest.mark.parametrize(("unprepared", "version"), [(MetadataRequest([]), 10), (OffsetFetchRequest("g", []), 7)])
def test_a_request_version_is_missing(unprepared, version):
    """`acls.TopicAccessRequest` and `offsets.StableOffsetsRequest`"""
    with pytest.raises(NotImplementedError):
        unprepared.prepare({unprepared.API_KEY: (version, 99)})


def test_describing_groups_expects_the_response_of_another_version():
    """`acls.GroupAccessRequest`"""
    assert DescribeGroupsRequest_v3.RESPONSE_TYPE.API_VERSION != 3


async def test_a_tls_socket_stays_open_until_the_broker_confirms_the_shutdown():
    """`connections.Connection`"""
    writers = []

    async def respond_and_freeze(reader, writer):
        writers.append(writer)
        request = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
        writer.write(struct.pack(">i", 4 + len(API_VERSIONS)) + request[4:8] + API_VERSIONS)
        writer.transport.pause_reading()

    server_context, client_context = tls_contexts()
    async with await asyncio.start_server(respond_and_freeze, "127.0.0.1", 0, ssl=server_context) as server:
        address = server.sockets[0].getsockname()
        connection = await create_conn(*address, security_protocol="SSL", ssl_context=client_context)
        socket = connection._writer.get_extra_info("socket")

        closed = connection.close()
        await asyncio.sleep(0)
        descriptor = socket.fileno()

        writers[0].transport.abort()
        await closed
        with suppress(ConnectionError):
            await writers[0].wait_closed()

    assert descriptor != -1
