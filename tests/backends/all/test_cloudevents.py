"""Conformance with the CloudEvents protocol bindings, on real brokers."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import pytest
from pydantic import BaseModel

from reliamq import CloudEvents, DeadLetter, Delivery, Reliamq, Topic
from tests.backends.all.test_external_topics import NAMES, letters
from tests.support.broker_app import Broker, make_app, running_worker
from tests.support.brokers import ON
from tests.support.external_topics import Owner, Record
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
on_external_topics = pytest.mark.parametrize(
    "external_broker", [pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in NAMES], indirect=True
)

STRUCTURED = "application/cloudevents+json; charset=UTF-8"
ATTRIBUTES = {"specversion": "1.0", "type": "Ping", "source": "/shop"}


class Ping(BaseModel):
    number: int = 0


@pytest.fixture
def external_broker(request: pytest.FixtureRequest) -> tuple[Broker, object]:
    servers = request.getfixturevalue(request.param)
    return ON[request.param](servers).with_long_timeouts(), servers


@pytest.fixture
async def owner(external_broker: tuple[Broker, object], topic: str) -> AsyncIterator[Owner]:
    broker, servers = external_broker
    async with import_module(f"tests.backends.{broker.name}.owner").open_owner(servers, topic) as owner:
        yield owner


@pytest.fixture
def app(external_broker: tuple[Broker, object], tmp_path: Path) -> Reliamq:
    return make_app(external_broker[0], tmp_path, partitions=1)


def envelope(number: int) -> bytes:
    return json.dumps(ATTRIBUTES | {"id": str(number), "data": {"number": number}}).encode()


def binary_headers(owner: Owner, **attributes: str) -> dict[str, str]:
    return {owner.attribute_prefix + name: value for name, value in (ATTRIBUTES | attributes).items()}


def record_deliveries(app: Reliamq, pings: Topic[Ping]) -> list[tuple[str, int]]:
    received = []

    @app.handler(pings, group="g", effects="repeatable")
    async def receive(ping: Ping, delivery: Delivery) -> None:
        received.append((delivery.message.id, ping.number))

    return received


@pytest.mark.full
@on_external_topics
async def test_the_content_type_selects_structured_mode(app: Reliamq, owner: Owner) -> None:
    received = record_deliveries(app, app.topic(owner.topic, Ping, key=lambda _: "k", external=CloudEvents()))
    records = [
        Record(envelope(1), headers=binary_headers(owner, id="1") | {"content-type": STRUCTURED}),
        Record(envelope(2), headers=binary_headers(owner, id="other") | {"Content-Type": STRUCTURED.upper()}),
        Record(
            envelope(3),
            headers=binary_headers(owner, id="3", datacontenttype="application/json") | {"content-type": STRUCTURED},
        ),
        Record(envelope(4), headers=binary_headers(owner, id="4") | {"content-type": "application/json"}),
    ]

    async with app, running_worker(app):
        await owner.write(records)
        await eventually(lambda: len(received) == 4)

    assert received == [("/shop 1", 1), ("/shop 2", 2), ("/shop 3", 3), ("/shop 4", 0)]


@on_external_topics
@pytest.mark.full
async def test_a_structured_event_can_be_replayed_and_forwarded_with_its_headers(app: Reliamq, owner: Owner) -> None:
    pings = app.topic(owner.topic, Ping, key=lambda _: "k", external=CloudEvents())
    received = []

    @app.handler(pings, group="g", effects="repeatable")
    async def receive(ping: Ping, delivery: Delivery) -> None:
        received.append(ping.number)
        if len(received) == 1:
            raise DeadLetter("not yet")
        if ping.number == 1:
            await pings.publish(Ping(number=2), headers={"Content-Type": STRUCTURED})

    async with app, running_worker(app), app.dead_letters() as dead_letters:
        await owner.write([Record(envelope(1), headers=binary_headers(owner, id="1") | {"content-type": STRUCTURED})])
        await dead_letters.replay(await letters(app, owner.topic, 1))
        await eventually(lambda: len(received) == 3)

    assert received == [1, 1, 2]


@on_external_topics
@pytest.mark.full
async def test_a_binary_event_needs_neither_data_nor_a_numeric_sequence(app: Reliamq, owner: Owner) -> None:
    received = record_deliveries(app, app.topic(owner.topic, Ping, key=lambda _: "k", external=CloudEvents()))
    with_sequence = binary_headers(
        owner, id="2", sequence="b-7", time="2026-01-02T03:04:05+00:00", datacontenttype="application/json"
    )
    records = [
        Record(b"", headers=binary_headers(owner, id="1")),
        Record(b'{"number": 2}', headers=with_sequence | {"content-type": "application/json"}),
        Record(b'{"number": 3}', headers=binary_headers(owner, id="3")),
    ]

    async with app, running_worker(app):
        await owner.write(records)
        await eventually(lambda: ("/shop 3", 3) in received)

    assert received == [("/shop 1", 0), ("/shop 2", 2), ("/shop 3", 3)]


@on_external_topics
@pytest.mark.full
async def test_sequences_sort_as_text(app: Reliamq, owner: Owner) -> None:
    pings = app.topic(owner.topic, Ping, key=lambda _: "k", external=CloudEvents())

    async with app:
        for sequence in (9, 10, 2**63 - 1):
            await app.publish(replace(pings.message(Ping()), sequence=sequence))

    written = sorted(record.headers[owner.attribute_prefix + "sequence"] for record in await owner.read())
    assert [int(text) for text in written] == [9, 10, 2**63 - 1]


@pytest.mark.full
async def test_the_content_type_selects_structured_mode_on_a_managed_topic(
    broker: Broker, tmp_path: Path, topic: str
) -> None:
    app = make_app(broker, tmp_path, partitions=1)
    pings = app.topic(topic, Ping)
    received = record_deliveries(app, pings)

    async with app, running_worker(app):
        await app.publish(replace(pings.message(Ping()), body=envelope(1), content_type=STRUCTURED))
        await eventually(lambda: len(received) == 1)

    assert received == [("/shop 1", 1)]
