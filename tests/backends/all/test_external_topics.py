"""C13: external topics, which a plain client has created and keeps using.

Each broker's folder has an `owner.py` with the external system. Its `open_owner` is an async context manager.
"""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from typing import Any

import anyio
import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import CloudEvents, DeadLetter, Delivery, InBody, InHeader, Plain, Reliamq, RetryAfter, Topic, outbox
from reliamq.database import open_engine
from reliamq.spi import DeadLetterRecord
from tests import ROOT
from tests.support.broker_app import Broker, make_app, running_worker
from tests.support.brokers import ON
from tests.support.external_topics import Invoice, Owner, Record
from tests.support.tiers import soak
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
NAMES = ("kafka", "rabbitmq", "redis", "nats")


@pytest.fixture(params=[pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in NAMES])
def broker(request: pytest.FixtureRequest) -> Broker:
    return ON[request.param](request.getfixturevalue(request.param))


@pytest.fixture
def servers(request: pytest.FixtureRequest, broker: Broker) -> object:
    return request.getfixturevalue(broker.name)


@pytest.fixture
async def owner(broker: Broker, servers: object, topic: str) -> AsyncIterator[Owner]:
    async with import_module(f"tests.backends.{broker.name}.owner").open_owner(servers, topic) as owner:
        yield owner


@pytest.fixture
def app(broker: Broker, tmp_path: Path) -> Reliamq:
    return make_app(broker.with_long_timeouts(), tmp_path, partitions=1)


def invoice(number: int, account: str = "ada", **headers: str) -> Record:
    return Record(json.dumps({"number": number, "account": account}).encode(), account, headers)


def external_topic(app: Reliamq, owner: Owner, *models: type[BaseModel], **plain: Any) -> Topic[Any]:
    external = Plain(**{"id": InBody("number"), **owner.plain_options, **plain})
    return app.topic(owner.topic, *(models or [Invoice]), key=lambda invoice: invoice.account, external=external)


async def check_untouched(owner: Owner, settings: object, written: Sequence[Record]) -> None:
    assert sorted(record.body for record in await owner.read()) == sorted(record.body for record in written)
    assert await owner.settings() == settings


async def letters(app: Reliamq, topic: str, count: int) -> Sequence[DeadLetterRecord]:
    """Wait until the topic has this many dead letters, and return them."""

    async def read() -> Sequence[DeadLetterRecord]:
        records = await queue.list(topic=topic)
        return records if len(records) >= count else []

    async with app.dead_letters() as queue:
        return await eventually(read)


@pytest.mark.full
async def test_plain_messages_are_deduplicated_retried_and_replayed_without_changing_the_topic(
    app: Reliamq, owner: Owner
) -> None:
    """I1 C3 C5 C11 S4"""
    settings = await owner.settings()
    invoices = external_topic(app, owner)
    seen = list[int]()
    failing = {2: 1, 4: 1}

    @app.handler(invoices, group="g", effects="transaction")
    async def book(invoice: Invoice, session: AsyncSession, delivery: Delivery) -> None:
        assert (delivery.message.topic, delivery.message.id) == (owner.topic, str(invoice.number))
        if failing.pop(invoice.number, None):
            raise RetryAfter(timedelta(seconds=0.2)) if invoice.number == 2 else DeadLetter("not yet")
        seen.append(invoice.number)

    written = [*map(invoice, (1, 2, 1, 3, 4)), Record(b"\xff no JSON", "ada"), invoice(5)]
    async with app, running_worker(app):
        await owner.write(written)
        await eventually(lambda: seen == [1, 2, 3, 5])
        refused, unreadable = sorted(await letters(app, owner.topic, 2), key=lambda record: record.message.type == "")
        assert (unreadable.message.body, "its body is not JSON" in unreadable.reason) == (b"\xff no JSON", True)
        async with app.dead_letters() as queue:
            assert await queue.replay([refused]) == 1
        await eventually(lambda: seen == [1, 2, 3, 5, 4])
        # Like the replay of a dead letter from before the topic became external
        await app.publish(replace(invoices.message(Invoice(number=6, account="ada")), only_group="g"))
        await eventually(lambda: seen == [1, 2, 3, 5, 4, 6])

    status = {group.topic: group for group in (await app.status()).groups or ()}[owner.topic]
    assert (status.unfinished, status.dead_letters) == (0, 1)
    await check_untouched(owner, settings, written)


@pytest.mark.soak
async def test_a_long_retry_is_non_blocking_and_returns_only_to_its_group(app: Reliamq, owner: Owner) -> None:
    """C6"""
    settings = await owner.settings()
    invoices = external_topic(app, owner)
    seen = list[tuple[int, int]]()
    other = list[int]()

    @app.handler(invoices, group="g", effects="repeatable")
    async def book(invoice: Invoice, delivery: Delivery) -> None:
        if (invoice.number, delivery.attempt) == (1, 1):
            raise RetryAfter(timedelta(seconds=32))
        seen.append((invoice.number, delivery.attempt))

    @app.handler(invoices, group="other", effects="repeatable")
    async def observe(invoice: Invoice) -> None:
        other.append(invoice.number)

    async with app:
        await owner.write(written := [invoice(1), invoice(2)])
        async with running_worker(app):
            await eventually(lambda: len(seen) == 1)
        async with running_worker(app):
            await eventually(lambda: len(seen) == 2, 120)

    assert (seen, other) == ([(2, 1), (1, 2)], [1, 2])
    await check_untouched(owner, settings, written)


async def test_plain_publishing_adds_no_attributes_and_both_systems_read_the_message(
    app: Reliamq, owner: Owner
) -> None:
    """P1 O2: directly, and through the outbox."""
    invoices = external_topic(app, owner, id=InHeader("uuid"), type=InHeader("kind"))
    seen = list[str]()

    @app.handler(invoices, group="g", effects="repeatable")
    async def book(invoice: Invoice, delivery: Delivery) -> None:
        seen.append(delivery.message.id)

    async with (
        app,
        running_worker(app),
        open_engine(app.settings.database) as engine,
        anyio.create_task_group() as tasks,
    ):
        tasks.start_soon(app.run_relay, stop := anyio.Event())
        await invoices.publish(Invoice(number=1, account="ada"), id="u-1", headers={"note": "ü"})
        async with AsyncSession(engine) as session, session.begin():
            outbox.add(session, invoices, Invoice(number=2, account="ada"), id="u-2")
        await eventually(lambda: seen == ["u-1", "u-2"])
        stop.set()

    assert [
        (record.body, dict(record.headers)) for record in sorted(await owner.read(), key=lambda record: record.body)
    ] == [
        (b'{"number":1,"account":"ada"}', {"kind": "Invoice", "uuid": "u-1", "note": "ü"}),
        (b'{"number":2,"account":"ada"}', {"kind": "Invoice", "uuid": "u-2"}),
    ]


@pytest.mark.full
async def test_cloudevents_are_read_in_both_modes_and_published_in_binary_mode(app: Reliamq, owner: Owner) -> None:
    """P4"""
    invoices = app.topic(owner.topic, Invoice, key=lambda invoice: invoice.account, external=CloudEvents())
    seen = list[str]()
    attributes = {"specversion": "1.0", "type": "Invoice", "source": "/shop"}

    @app.handler(invoices, group="g", effects="repeatable")
    async def book(invoice: Invoice, delivery: Delivery) -> None:
        seen.append(delivery.message.id)

    binary = invoice(1, **{owner.attribute_prefix + name: text for name, text in (attributes | {"id": "1"}).items()})
    structured = Record(json.dumps(attributes | {"id": "2", "data": {"number": 2, "account": "ada"}}).encode(), "ada")
    async with app, running_worker(app):
        await owner.write([binary, structured])
        await eventually(lambda: len(seen) == 2)
        await invoices.publish(Invoice(number=3, account="ada"), id="ours")
        await eventually(lambda: len(seen) == 3)

    assert seen == ["/shop 1", "/shop 2", "ours"]
    assert {record.headers.get(owner.attribute_prefix + "id") for record in await owner.read()} == {"1", None, "ours"}


@pytest.mark.parametrize("kills", soak(6))
async def test_workers_that_are_killed_handle_every_message_once_and_in_order(
    broker: Broker, owner: Owner, tmp_path: Path, kills: int
) -> None:
    """C2 C3 I1"""
    settings = await owner.settings()
    written = [invoice(number, f"a{number % 7}") for number in range(300 * kills)]

    booked = await book_through_kills(broker, owner, tmp_path, kills, len(written), lambda: owner.write(written))

    assert sorted(booked, key=lambda number: number % 7) == sorted(range(len(written)), key=lambda number: number % 7)
    await check_untouched(owner, settings, written)


async def book_through_kills(
    broker: Broker, owner: Owner, folder: Path, kills: int, count: int, feed: Any
) -> list[int]:
    """Book `count` invoices with two workers, repeatedly kill the older worker, and return the booked numbers.

    The async function `feed` writes the invoices after the group has been declared.
    """
    url = broker.url_with(partitions=2)
    variables = {"SERVICE_TOPIC": owner.topic, "SERVICE_BODY_FIELD": owner.plain_options.get("body_field", "")}
    variables |= {"RELIAMQ_BROKER": url, "RELIAMQ_DATABASE": f"sqlite:///{folder}/database.db"}
    variables |= {"RELIAMQ_WORKER__LEASE": "5s", "PYTHONPATH": str(ROOT), **broker.environment}
    command = [sys.executable, "-m", "reliamq.cli.worker_process", "tests.support.external_topics:app"]
    workers = []
    declaring = make_app(broker, folder, partitions=2)
    declaring.topic(owner.topic, Invoice, groups=["g"], external=Plain(id=InBody("number"), **owner.plain_options))

    def booked() -> list[int]:
        return [number for (number,) in database.execute("SELECT number FROM booked ORDER BY rowid")]

    def start() -> None:
        workers.append(subprocess.Popen(command, cwd=folder, env=os.environ | variables, stdout=log, stderr=log))

    async with declaring:
        await feed()
    with closing(sqlite3.connect(folder / "database.db", timeout=60)) as database, (folder / "log").open("ab") as log:
        database.execute("CREATE TABLE booked (number, account)")
        try:
            start()
            for kill in range(1, kills + 1):
                start()
                await eventually(lambda: len(booked()) >= count * kill // (kills + 2), 120)  # noqa: B023
                workers[kill - 1].kill()
            await eventually(lambda: len(set(booked())) == count, 180)
        finally:
            for worker in workers:
                worker.terminate()
                worker.wait(TIMEOUT_SECONDS)
        return booked()
