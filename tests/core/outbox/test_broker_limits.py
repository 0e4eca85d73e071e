"""The outbox refuses, without asking the broker, a message that the broker can never accept."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from pydantic import BaseModel
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from reliamq import InBody, InvalidMessage, Plain, Reliamq, Settings, TooLarge, Topic, outbox
from reliamq.outbox import messages
from tests import ROOT
from tests.support.broker_app import make_app
from tests.support.brokers import on_nats, on_rabbitmq
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.nats import NatsCluster
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

NATS_LIMIT = 1_015_808
PLAIN = Plain(id=InBody("id"))


class Note(BaseModel):
    id: int = 1
    text: str = ""
    tags: list[str] = []


def note_of_size(size: int) -> Note:
    return Note(text="x" * (size - len(Note().model_dump_json())))


def topic_on(scheme: str, **options: Any) -> Topic[Note]:
    """Return a topic whose broker is unreachable."""
    return Reliamq(Settings(broker=f"{scheme}://{CLOSED_ADDRESS}")).topic("notes", Note, **options)


def add(topic: Topic[Note], note: Note, **headers: str) -> None:
    with Session(create_engine("sqlite://")) as session:
        outbox.add(session, topic, note, headers=headers)


@pytest.mark.parametrize(
    ("scheme", "options", "note", "headers", "error", "cause"),
    [
        ("nats", {}, note_of_size(NATS_LIMIT + 1), {}, TooLarge, "max_payload"),
        ("nats", {}, Note(), {"a": "x" * 90_000}, TooLarge, "max_payload"),
        ("nats", {"foreign": PLAIN}, Note(), {"a b": "c"}, InvalidMessage, "cannot carry its header"),
        ("rabbitmq", {}, Note(), {"a": "x" * 96 * 1024}, InvalidMessage, "its headers have"),
        ("rabbitmq", {}, Note(), {"a" * 256: "x"}, InvalidMessage, "limit of 255"),
        ("rabbitmq", {"foreign": PLAIN}, Note(), {"routing-key": "x" * 256}, InvalidMessage, "routing key"),
        ("redis", {}, Note(), {str(number): "" for number in range(5000)}, InvalidMessage, "fields"),
        ("redis", {"foreign": PLAIN}, Note(), {}, InvalidMessage, "body_field"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_add_refuses_a_message_that_exceeds_a_limit_of_the_broker(
    scheme: str, options: dict[str, Any], note: Note, headers: dict[str, str], error: type[Exception], cause: str
) -> None:
    with pytest.raises(error, match=cause):
        add(topic_on(scheme, **options), note, **headers)


def test_add_all_and_insert_apply_the_same_limits() -> None:
    topic = topic_on("nats")
    too_large = note_of_size(NATS_LIMIT + 1)

    with Session(create_engine("sqlite://")) as session:
        with pytest.raises(TooLarge):
            outbox.add_all(session, topic, [Note(), too_large])
        assert not session.new

    with closing(sqlite3.connect(":memory:")) as connection, pytest.raises(TooLarge):
        outbox.insert(connection, topic, too_large)


def test_each_topic_has_the_limits_of_its_own_broker() -> None:
    app = Reliamq(Settings(broker="memory://", brokers={"events": f"nats://{CLOSED_ADDRESS}"}))

    add(app.topic("local", Note), note_of_size(NATS_LIMIT + 1))
    with pytest.raises(TooLarge):
        add(app.topic("remote", Note, broker="events"), note_of_size(NATS_LIMIT + 1))


def test_a_topic_without_an_application_has_the_limits_of_the_configured_broker(
    monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    monkeypatch.setenv("RELIAMQ_BROKER", f"nats://{CLOSED_ADDRESS}")
    messages.configured_limits.cache_clear()
    request.addfinalizer(messages.configured_limits.cache_clear)

    with pytest.raises(TooLarge):
        add(Topic("notes", Note), note_of_size(NATS_LIMIT + 1))


def test_room_is_left_for_the_name_of_a_tenant() -> None:
    app = Reliamq(Settings(broker=f"nats://{CLOSED_ADDRESS}"), tenants=list)

    with pytest.raises(TooLarge):
        add(app.topic("notes", Note), note_of_size(NATS_LIMIT))


def test_a_topic_with_a_raised_limit_is_not_held_to_the_default_of_nats() -> None:
    add(topic_on("nats", max_message_bytes=4_000_000), note_of_size(2_000_000))


def test_a_process_without_a_broker_still_adds_messages() -> None:
    add(Reliamq(Settings()).topic("notes", Note), note_of_size(NATS_LIMIT + 1))


@pytest.mark.anyio
@pytest.mark.xdist_group("nats")
async def test_an_open_application_applies_the_limit_of_its_nats_server(nats: NatsCluster, tmp_path: Path) -> None:
    app = make_app(on_nats(nats), tmp_path, partitions=1)
    topic = app.topic(f"test-{uuid4()}", Note, groups=["g"], max_message_bytes=4_000_000)

    async with app:
        add(topic, note_of_size(NATS_LIMIT))
        await topic.publish(note_of_size(NATS_LIMIT))

        with pytest.raises(TooLarge):
            add(topic, note_of_size(NATS_LIMIT + 1))
        with pytest.raises(TooLarge):
            await topic.publish(note_of_size(NATS_LIMIT + 1))


@pytest.mark.anyio
@pytest.mark.xdist_group("rabbitmq")
@pytest.mark.full
async def test_rabbitmq_accepts_headers_just_below_the_limit(rabbitmq: RabbitmqCluster, tmp_path: Path) -> None:
    app = make_app(on_rabbitmq(rabbitmq), tmp_path, partitions=1)
    topic = app.topic(f"test-{uuid4()}", Note, groups=["g"])
    headers = {"a": "x" * 95 * 1024}

    async with app:
        add(topic, Note(), **headers)
        await topic.publish(Note(), headers=headers)


TRACED = """
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from tests.core.outbox.test_broker_limits import *

trace.set_tracer_provider(TracerProvider())
for size in (100, NATS_LIMIT):
    with Session(create_engine("sqlite://")) as session:
        outbox.add(session, topic_on("nats"), note_of_size(size))
        print([row.headers is not None for row in session.new])
"""


@pytest.mark.full
def test_the_trace_context_is_left_out_if_the_broker_has_no_room_for_it() -> None:
    root = ROOT

    done = subprocess.run(
        [sys.executable, "-c", TRACED], cwd=root, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS
    )

    assert done.stdout.split() == ["[True]", "[False]"], done.stderr
