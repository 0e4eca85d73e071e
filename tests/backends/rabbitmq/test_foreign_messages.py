"""Messages as other programs and the broker's plugins write them: each arrives, and no other waits behind it (C11)."""

from __future__ import annotations

import asyncio
import struct
import time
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
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.storage import open_storage
from reliamq_rabbitmq.wire.connection import open_connection, temporary_channel
from reliamq_rabbitmq.wire.transport import UNREADABLE, LenientTransport
from tests.backends.rabbitmq.conftest import amqp_url, declare, delete_exchange, drain, message
from tests.support.servers.rabbitmq import RabbitmqCluster

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]

CONTENT_TYPE, HEADERS, CORRELATION_ID, TIMESTAMP = 1 << 15, 1 << 13, 1 << 10, 1 << 6
KEY = b"0.0.0.0.0.0"


def short(text: bytes) -> bytes:
    return bytes([len(text)]) + text


def table(name: bytes, value: bytes) -> bytes:
    """One header; value: with its type."""
    return struct.pack(">I", len(short(name) + value)) + short(name) + value


def content(channel: int, flags: int, properties: bytes, body: bytes) -> bytes:
    """Its frames."""
    payloads = (2, struct.pack(">HHQH", 60, 0, len(body), flags) + properties), (3, body)
    return b"".join(struct.pack(">BHI", kind, channel, len(each)) + each + b"\xce" for kind, each in payloads)


async def publish_raw(
    settings: RabbitmqSettings, exchange: str, body: bytes, flags: int, properties: bytes, key: bytes = KEY
) -> None:
    """With properties and a routing key of any bytes."""
    async with open_connection(settings, "foreign") as connection, temporary_channel(connection, settings) as channel:
        publish = frame.marshal(commands.Basic.Publish(exchange=exchange, routing_key="x" * len(key)), channel.number)
        publish = publish.replace(short(b"x" * len(key)), short(key))
        payload = publish + content(channel.number, flags, properties, body)
        await connection.underlying.write_queue.put(ChannelFrame(payload=payload, should_close=False))
        await channel.flush(1)


@pytest.mark.parametrize(
    ("flags", "properties"),
    [
        pytest.param(CORRELATION_ID, short(bytes.fromhex("c0ffee")), id="correlation id"),
        pytest.param(CONTENT_TYPE, short("text/plain; n=ä".encode("latin-1")), id="content type"),
        pytest.param(HEADERS, table("näme".encode("latin-1"), b"S\0\0\0\1x"), id="header name"),
        pytest.param(TIMESTAMP, struct.pack(">Q", 1_700_000_000_000_000), id="microseconds"),
        pytest.param(HEADERS, table(b"at", b"T" + struct.pack(">Q", 1_700_000_000_000_000)), id="in a header"),
    ],
)
async def test_a_message_whose_properties_cannot_be_decoded_comes_with_their_bytes_and_the_others_behind_it(
    settings: RabbitmqSettings, topic: str, flags: int, properties: bytes
) -> None:
    """C11"""
    await publish_raw(settings, group_exchange(topic, "g"), b"foreign", flags, properties)
    async with open_publisher(settings) as publisher:
        ours = [message(topic, f"{number}", f"k{number}") for number in range(20)]
        await publisher.send(ours, deadline=time.monotonic() + 10)
    stored = {one.body: one for one in await drain(settings, topic, 21)}

    foreign = stored.pop(b"foreign")
    assert dict(foreign.headers) == {UNREADABLE: repr(bytearray(struct.pack(">H", flags) + properties))}
    assert stored == {one.body: one for one in ours}


async def test_a_message_whose_routing_key_is_no_text_is_ours_all_the_same(
    settings: RabbitmqSettings, topic: str
) -> None:
    """C11: a lane's binding looks at the first digits only."""
    text = short(b"text/plain")
    await publish_raw(settings, group_exchange(topic, "g"), b"foreign", CONTENT_TYPE, text, key=b"0.\xc0\xff\xee")
    (stored,) = await drain(settings, topic, 1)

    assert (stored.body, stored.type) == (b"foreign", "")


async def test_headers_that_others_add_on_the_way_leave_a_message_what_it_is(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    """C11: a federated exchange adds a list of tables, other programs whatever AMQP has."""
    upstream, at = await declare(settings, "g"), datetime(2026, 12, 21, 8, tzinfo=UTC)
    added = {"x-received-from": [{"uri": "amqp://elsewhere"}], "list": [1], "table": {"deep": 1}, "none": None}
    async with await aio_pika.connect(amqp_url(rabbitmq)) as connection, open_publisher(settings) as publisher:
        channel = await connection.channel()
        queue = await channel.declare_queue(exclusive=True)
        await queue.bind(upstream)
        ours = [message(upstream, f"{number}", headers={"own": "ä"}) for number in range(5)]
        await publisher.send(ours, deadline=time.monotonic() + 10)
        downstream = await channel.get_exchange(topic, ensure=False)
        for _ in ours:
            one = await queue.get(timeout=10)
            one.headers.update(added | {"number": 7, "yes": True, "at": at})
            await downstream.publish(one, one.routing_key or "")
    stored = {one.id: one for one in await drain(settings, topic, 5)}

    shown = {"own": "ä", "number": "7", "yes": "true", "at": "2026-12-21T08:00:00+00:00"}
    assert stored == {one.id: replace(one, topic=topic, headers=shown) for one in ours}


async def test_of_dead_letters_that_others_wrote_with_one_id_each_is_removed_by_itself(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    """C5: many programs count their messages from 1."""
    bodies = [b"a", b"b", b"twice", b"twice"]
    async with await aio_pika.connect(amqp_url(rabbitmq)) as connection:
        exchange = await (await connection.channel()).get_exchange(topic, ensure=False)
        for body in bodies:
            await exchange.publish(aio_pika.Message(body, message_id="1"), "")
    died = [
        DeadLetterRecord(one, "g", "", "undecodable", "", 0, datetime.now(UTC), "lane 0")
        for one in await drain(settings, topic, len(bodies))
    ]
    async with open_dead_letters(settings) as dead_letters:
        await dead_letters.add(died, deadline=time.monotonic() + 10)
        for left in range(len(bodies), 0, -1):
            found = await dead_letters.find(topic=topic)
            assert len(found) == left
            assert await dead_letters.remove(found[:1]) == 1


@pytest.mark.parametrize("earlier", [False, True], ids=["new", "declared by an earlier version"])
async def test_what_a_program_publishes_to_a_topic_arrives_once_whatever_its_routing_key(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, earlier: bool
) -> None:
    """C9: it has its confirm."""
    topic = await declare(settings, "g", "h")
    if earlier:
        for exchange in (sorting_exchange(topic, "g"), others_exchange(topic, "g")):
            await delete_exchange(rabbitmq, exchange)
        async with open_storage(settings) as storage:
            assert not await storage.declare([TopicSpec(topic, (GroupSpec("g"),))])
    keys = ["", "orders.placed", "1", "0", "0.x", "é", "0.1.0.1.0.1", "1.1.1.1.1.1"]
    async with await aio_pika.connect(amqp_url(rabbitmq)) as connection:
        exchange = await (await connection.channel()).get_exchange(topic, ensure=False)
        for key in keys:
            await exchange.publish(aio_pika.Message(key.encode()), key)

    assert Counter(one.body for one in await drain(settings, topic, len(keys))) == Counter(key.encode() for key in keys)


class Fed(TransportFactory):
    """No connection: the test feeds it."""

    async def create(self, url: URL, **options: Any) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return asyncio.StreamReader(), cast(asyncio.StreamWriter, None)


@pytest.mark.parametrize("size", [1, 7, 100, 100_000])
async def test_bodies_are_what_they_were_however_their_frames_are_cut(size: int) -> None:
    """C11: also one that looks like what cannot be decoded."""
    unreadable = content(1, CORRELATION_ID, short(b"\xff"), b"x")
    reader, _ = await LenientTransport(Fed()).create(URL("amqp://nowhere"))
    sent = content(1, CONTENT_TYPE, short(b"text/plain"), unreadable * 50) + unreadable
    for start in range(0, len(sent), size):
        reader.feed_data(sent[start : start + size])
    for _ in range(2):  # as asyncio does over TLS
        reader.feed_eof()
    (_, _, first), (_, _, body), (_, _, second), (_, _, last) = [each async for each in FrameReceiver(reader)]

    assert (first.properties.content_type, body.value) == ("text/plain", unreadable * 50)
    assert (list(second.properties.headers), second.body_size, last.value) == ([UNREADABLE], 1, b"x")
