"""Records and manipulates the requests of plain aiokafka clients."""

import asyncio
from collections import defaultdict

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.conn import AIOKafkaConnection

from tests.support.waiting import eventually


class Traffic:
    """The requests on all connections.

    Attributes:
        sent: The fields of each request, by its class.
        replies: For a class of requests, a coroutine function that replaces the broker. It gets the connection.
    """

    def __init__(self):
        self.sent = defaultdict(list)
        self.replies = {}

    async def wait_for_more(self, request_class, count):
        target = len(self.sent[request_class]) + count
        await eventually(lambda: len(self.sent[request_class]) >= target)

    def hold(self, request_class):
        """Leave these requests unanswered until the returned future is done."""
        reply = asyncio.get_running_loop().create_future()
        self.replies[request_class] = lambda _: asyncio.shield(reply)
        return reply


@pytest.fixture
def partition(topic):
    return TopicPartition(topic, 0)


@pytest.fixture
def traffic(partition, monkeypatch):
    traffic = Traffic()
    send = AIOKafkaConnection.send

    def record(connection, request, expect_response=True):
        traffic.sent[type(request)].append(request.prepare(connection._versions))
        reply = traffic.replies.get(type(request))
        return send(connection, request, expect_response) if reply is None else reply(connection)

    monkeypatch.setattr(AIOKafkaConnection, "send", record)
    return traffic


@pytest.fixture
async def producer(kafka, partition):
    async with AIOKafkaProducer(bootstrap_servers=kafka.addresses, enable_idempotence=True) as producer:
        yield producer


@pytest.fixture
async def consumer(kafka, partition):
    options = {"enable_auto_commit": False, "auto_offset_reset": "earliest", "heartbeat_interval_ms": 100}
    async with AIOKafkaConsumer(bootstrap_servers=kafka.addresses, group_id="plain", **options) as consumer:
        yield consumer
