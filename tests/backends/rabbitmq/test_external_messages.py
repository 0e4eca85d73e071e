"""Messages from other applications and from broker plugins are delivered, and block no other message (C11)."""

from __future__ import annotations

import asyncio
import struct
from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, cast

import aio_pika
import pytest
from aiormq.abc import ChannelFrame
from aiormq.connection import FrameReceiver, TransportFactory
from pamqp import commands, frame
from yarl import URL

from reliamq.spi import DeadLetterRecord, GroupSpec, TopicSpec
from reliamq_rabbitmq.catalog.dead_letters import open_dead_letters
from reliamq_rabbitmq.catalog.names import group_exchange, others_exchange, sorting_exchange
from reliamq_rabbitmq.consuming.subscription import open_subscription
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.storage import open_storage
from reliamq_rabbitmq.wire.connection import open_connection, temporary_channel
from reliamq_rabbitmq.wire.transport import UNREADABLE, LenientTransport
from tests.backends.rabbitmq.conftest import LEASE, deadline, declare, delete_exchange, drain, message, take
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]

CONTENT_TYPE = 1 << 15
HEADERS = 1 << 13
CORRELATION_ID = 1 << 10
TIMESTAMP = 1 << 6
KEY = b"0.0.0.0.0.0"


def short(text: bytes) -> bytes:
    return bytes([len(text)]) + text


def table(name: bytes, value: bytes) -> bytes:
    """Encode a table with one header. The value starts with its type code."""
    return struct.pack(">I", len(short(name) + value)) + short(name) + value


def content(channel: int, flags: int, properties: bytes, body: bytes) -> bytes:
    """Encode the header frame and the body frame of a message."""
    payloads = (2, struct.pack(">HHQH", 60, 0, len(body), flags) + properties), (3, body)
    return b"".join(struct.pack(">BHI", kind, channel, len(payload)) + payload + b"\xce" for kind, payload in payloads)


async def publish_raw(
    settings: RabbitmqSettings, exchange: str, body: bytes, flags: int, properties: bytes, key: bytes = KEY
) -> None:
    """Publish a message with arbitrary bytes as its properties and routing key."""
    async with open_connection(settings, "external") as connection, temporary_channel(connection, settings) as channel:
        publish = frame.marshal(commands.Basic.Publish(exchange=exchange, routing_key="x" * len(key)), channel.number)
        publish = publish.replace(short(b"x" * len(key)), short(key))
        payload = publish + content(channel.number, flags, properties, body)
        await connection.underlying.write_queue.put(ChannelFrame(payload=payload, should_close=False))
        await channel.flush(1)


UNDECODABLE_PROPERTIES = {
    b"correlation id": (CORRELATION_ID, short(bytes.fromhex("c0ffee"))),
    b"content type": (CONTENT_TYPE, short("text/plain; n=ä".encode("latin-1"))),
    b"header name": (HEADERS, table("näme".encode("latin-1"), b"S\0\0\0\1x")),
    b"microseconds": (TIMESTAMP, struct.pack(">Q", 1_700_000_000_000_000)),
    b"microseconds in a header": (HEADERS, table(b"at", b"T" + struct.pack(">Q", 1_700_000_000_000_000))),
}


async def test_undecodable_properties_are_delivered_as_bytes_and_block_no_other_message(
    settings: RabbitmqSettings, topic: str
) -> None:
    """C11"""
    for body, (flags, properties) in UNDECODABLE_PROPERTIES.items():
        await publish_raw(settings, group_exchange(topic, "g"), body, flags, properties)
    async with open_publisher(settings) as publisher:
        batch = [message(topic, f"{number}", f"k{number}") for number in range(20)]
        await publisher.send(batch, deadline=deadline())

    stored = {sent.body: sent for sent in await drain(settings, topic, len(UNDECODABLE_PROPERTIES) + len(batch))}

    for body, (flags, properties) in UNDECODABLE_PROPERTIES.items():
        assert dict(stored.pop(body).headers) == {UNREADABLE: repr(struct.pack(">H", flags) + properties)}
    assert stored == {sent.body: sent for sent in batch}


@pytest.mark.full
async def test_a_message_with_an_undecodable_routing_key_is_delivered(settings: RabbitmqSettings, topic: str) -> None:
    """C11: a partition's binding matches only the first digits."""
    text = short(b"text/plain")
    await publish_raw(settings, group_exchange(topic, "g"), b"external", CONTENT_TYPE, text, key=b"0.\xc0\xff\xee")
    (stored,) = await drain(settings, topic, 1)

    assert (stored.body, stored.type) == (b"external", "")


@pytest.mark.full
async def test_headers_added_in_transit_do_not_invalidate_a_message(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    """C11: a federated exchange adds a list of tables, and applications may add any AMQP type."""
    upstream = await declare(settings, "g")
    at = datetime(2026, 12, 21, 8, tzinfo=UTC)
    added = {"x-received-from": [{"uri": "amqp://elsewhere"}], "list": [1], "table": {"deep": 1}, "none": None}
    async with await aio_pika.connect(rabbitmq.amqp_url()) as connection, open_publisher(settings) as publisher:
        channel = await connection.channel()
        queue = await channel.declare_queue(exclusive=True)
        await queue.bind(upstream)
        rabbitmq.synchronize()
        batch = [message(upstream, f"{number}", headers={"own": "ä"}) for number in range(5)]
        await publisher.send(batch, deadline=deadline())
        downstream = await channel.get_exchange(topic, ensure=False)
        for _ in batch:
            forwarded = await queue.get(timeout=TIMEOUT_SECONDS)
            forwarded.headers.update(added | {"number": 7, "yes": True, "at": at})
            await downstream.publish(forwarded, forwarded.routing_key or "")
    stored = {incoming.id: incoming for incoming in await drain(settings, topic, 5)}

    expected_headers = {"own": "ä", "number": "7", "yes": "true", "at": "2026-12-21T08:00:00+00:00"}
    assert stored == {sent.id: replace(sent, topic=topic, headers=expected_headers) for sent in batch}


@pytest.mark.full
async def test_external_dead_letters_with_the_same_id_are_removed_individually(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    """C5: many applications number their messages from 1."""
    bodies = [b"a", b"b", b"twice", b"twice"]
    async with await aio_pika.connect(rabbitmq.amqp_url()) as connection:
        exchange = await (await connection.channel()).get_exchange(topic, ensure=False)
        for body in bodies:
            await exchange.publish(aio_pika.Message(body, message_id="1"), "")
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        records = [
            DeadLetterRecord(delivery.message, "g", "", "undecodable", "", 0, datetime.now(UTC), "partition 0")
            for delivery in await take(consumer, len(bodies))
        ]

    async with open_dead_letters(settings) as dead_letters:
        await dead_letters.add(records, deadline=deadline())
        for left in range(len(bodies), 0, -1):
            found = await dead_letters.find(topic=topic)
            assert len(found) == left
            assert await dead_letters.remove(found[:1]) == 1


@pytest.mark.full
@pytest.mark.parametrize("earlier", [False, True], ids=["new", "declared by an earlier version"])
async def test_an_external_message_arrives_once_with_any_routing_key(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, earlier: bool
) -> None:
    """C9: the broker has confirmed it."""
    topic = await declare(settings, "g", "h")
    if earlier:
        for exchange in (sorting_exchange(topic, "g"), others_exchange(topic, "g")):
            await delete_exchange(rabbitmq, exchange)
        async with open_storage(settings) as storage:
            assert not await storage.declare([TopicSpec(topic, (GroupSpec("g"),))])
    keys = ["", "orders.placed", "1", "0", "0.x", "é", "0.1.0.1.0.1", "1.1.1.1.1.1"]
    async with await aio_pika.connect(rabbitmq.amqp_url()) as connection:
        exchange = await (await connection.channel()).get_exchange(topic, ensure=False)
        for key in keys:
            await exchange.publish(aio_pika.Message(key.encode()), key)

    assert Counter(incoming.body for incoming in await drain(settings, topic, len(keys))) == Counter(
        key.encode() for key in keys
    )


class FakeTransport(TransportFactory):
    """A transport without a connection, to which the test feeds data."""

    async def create(self, url: URL, **options: Any) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return asyncio.StreamReader(), cast(asyncio.StreamWriter, None)


@pytest.mark.parametrize("size", [1, 7, 100, 100_000])
async def test_bodies_are_unchanged_however_the_stream_is_split(size: int) -> None:
    """C11: also a body that resembles an undecodable frame."""
    unreadable = content(1, CORRELATION_ID, short(b"\xff"), b"x")
    reader, _ = await LenientTransport(FakeTransport()).create(URL("amqp://nowhere"))
    sent = content(1, CONTENT_TYPE, short(b"text/plain"), unreadable * 50) + unreadable
    for start in range(0, len(sent), size):
        reader.feed_data(sent[start : start + size])
    for _ in range(2):  # as asyncio does over TLS
        reader.feed_eof()
    (_, _, first), (_, _, body), (_, _, second), (_, _, last) = [parsed async for parsed in FrameReceiver(reader)]

    assert (first.properties.content_type, body.value) == ("text/plain", unreadable * 50)
    assert (list(second.properties.headers), second.body_size, last.value) == ([UNREADABLE], 1, b"x")
