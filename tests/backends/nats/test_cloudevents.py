"""The headers of messages follow the CloudEvents binding for NATS."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

import pytest
from cloudevents.core.bindings.http import HTTPMessage, from_binary_event
from nats.js import JetStreamContext

from reliamq import CloudEvents, Delivery
from tests.backends.all.test_cloudevents import STRUCTURED, Ping, envelope, record_deliveries
from tests.backends.nats.owner import open_owner
from tests.support.broker_app import make_app, running_worker
from tests.support.brokers import on_nats
from tests.support.external_topics import Record
from tests.support.servers.nats import NatsCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("nats")]

HEADERS = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01", "Nats-Msg-Id": "1", "a b": '"quoted" 100%'}
QUOTED = {"ce-specversion": '"1.0"', "ce-type": '"Ping"', "ce-source": '"/shop"', "ce-id": r'"a \"b\" \\ %C3%BC"'}


@pytest.fixture
def topic() -> str:
    return f"test-{uuid4()}"


@pytest.fixture
async def streams(nats: NatsCluster, topic: str) -> AsyncIterator[JetStreamContext]:
    async with open_owner(nats, f"unused-{topic}") as owner:
        yield owner.streams


@pytest.mark.full
async def test_the_sdk_reads_a_message_with_headers(
    nats: NatsCluster, streams: JetStreamContext, tmp_path: Path, topic: str
) -> None:
    app = make_app(on_nats(nats), tmp_path, partitions=1)
    pings = app.topic(topic, Ping, key=lambda _: "k", groups=["g"])

    async with app:
        await app.publish(replace(pings.message(Ping(number=1), headers=HEADERS), sequence=7))
    stored = await streams.get_last_msg(f"reliamq-topic-{topic}", f"reliamq.topic.{topic}.0")

    # The SDK has no NATS binding for Python. Its HTTP binding uses the same header names and encoding.
    event = from_binary_event(HTTPMessage(stored.headers, stored.data))
    assert (event.get_type(), event.get_data()) == ("Ping", {"number": 1})


@pytest.mark.full
async def test_headers_are_read_in_the_current_and_in_the_earlier_form(
    nats: NatsCluster, streams: JetStreamContext, tmp_path: Path, topic: str
) -> None:
    app = make_app(on_nats(nats), tmp_path, partitions=1)
    pings = app.topic(topic, Ping, key=lambda _: "k")
    received = []

    @app.handler(pings, group="g", effects="repeatable")
    async def receive(ping: Ping, delivery: Delivery) -> None:
        received.append(dict(delivery.message.headers))

    earlier = {"ce-specversion": "1.0", "ce-type": "Ping", "ce-source": "/shop", "ce-id": "1", "ce-partitionkey": "k"}
    async with app, running_worker(app):
        await pings.publish(Ping(), headers=HEADERS)
        await streams.publish(f"reliamq.topic.{topic}.0", b"{}", 30, headers=earlier | {"ce-header-a%20b": "%22c%22"})
        await eventually(lambda: len(received) == 2)

    assert received == [HEADERS, {"a b": '"c"'}]


@pytest.mark.full
async def test_a_managed_topic_reads_quoted_values_and_the_content_type(
    nats: NatsCluster, streams: JetStreamContext, tmp_path: Path, topic: str
) -> None:
    app = make_app(on_nats(nats), tmp_path, partitions=1)
    received = record_deliveries(app, app.topic(topic, Ping))
    subject = f"reliamq.topic.{topic}.0"
    structured = QUOTED | {"ce-datacontenttype": "application/json", "Content-Type": STRUCTURED}

    async with app, running_worker(app):
        await streams.publish(subject, b'{"number": 1}', 30, headers=QUOTED)
        await streams.publish(subject, envelope(2), 30, headers=structured)
        await eventually(lambda: len(received) == 2)

    assert sorted(received) == [("/shop 2", 2), ('/shop a "b" \\ ü', 1)]


@pytest.mark.full
async def test_an_external_topic_reads_quoted_values(nats: NatsCluster, tmp_path: Path, topic: str) -> None:
    app = make_app(on_nats(nats), tmp_path, partitions=1)
    received = record_deliveries(app, app.topic(topic, Ping, external=CloudEvents()))

    async with open_owner(nats, topic) as owner, app, running_worker(app):
        await owner.write([Record(b'{"number": 1}', headers=QUOTED)])
        await eventually(lambda: len(received) == 1)

    assert received == [('/shop a "b" \\ ü', 1)]
