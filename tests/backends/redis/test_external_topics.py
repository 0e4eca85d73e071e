"""External topics on Redis (C13). `tests/backends/all` covers the behavior that all brokers share."""

from __future__ import annotations

import logging
import runpy
import uuid
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any
from urllib.parse import quote

import anyio
import pytest
from pydantic import BaseModel
from redis import Redis

from reliamq import ConfigurationError, Delivery, Durability, InvalidMessage, Plain, Reliamq, RetryAfter
from reliamq.spi import Severity
from tests.backends.all.test_external_topics import letters
from tests.backends.redis.versions import on_every_version
from tests.support.broker_app import make_app, running_worker
from tests.support.brokers import on_redis
from tests.support.docs import python, titled
from tests.support.servers.redis import PASSWORD, USER, RedisServers
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


class Invoice(BaseModel):
    number: int
    paid: bool = False
    amount: float = 0
    note: str | None = None


@pytest.fixture
def client(servers: RedisServers) -> Iterator[Redis]:
    with servers.client(servers.primary) as client:
        yield client


@pytest.fixture
def stream() -> str:
    return f"shop:invoices:{uuid.uuid4()}"


def record_invoices(app: Reliamq, stream: str) -> list[tuple[str, Any]]:
    seen: list[tuple[str, Any]] = []

    @app.handler(app.topic(stream, Invoice, external=Plain(), key=lambda _: "all"), group="g", effects="repeatable")
    async def record(invoice: Invoice, delivery: Delivery) -> None:
        seen.append((delivery.message.id, invoice))

    return seen


async def test_entry_fields_map_to_model_fields_and_the_position_is_the_id(
    servers: RedisServers, client: Redis, stream: str, tmp_path: Path
) -> None:
    app = make_app(on_redis(servers).with_long_timeouts(), tmp_path)
    complete = Invoice(number=2, paid=True, amount=0.1, note="")
    seen = record_invoices(app, stream)
    # These fields are not CloudEvents attributes here
    first = client.xadd(stream, {"number": "1", "note": "Zoë", "id": "7", "type": "x", "source": "y"}).decode()
    client.xadd(stream, {"number": "9", "note": b"Zo\xeb"})

    async with app, running_worker(app):
        second = (await app.topics[stream].publish(complete)).position
        await eventually(lambda: len(seen) == 2)
        (dead_letter,) = await letters(app, stream, 1)

    assert seen == [(f"{stream}/{first}", Invoice(number=1, note="Zoë")), (f"{stream}/{second}", complete)]
    assert client.xrange(stream)[-1][1] == {b"number": b"2", b"paid": b"true", b"amount": b"0.1", b"note": b""}
    assert dead_letter.message.body == rb'{"number": "9", "note": "Zo\udceb"}'


async def test_a_model_with_a_list_or_none_is_rejected_with_the_advice_to_name_a_field(
    servers: RedisServers, client: Redis, stream: str, tmp_path: Path
) -> None:
    """P2"""

    class Nested(BaseModel):
        lines: list[int] | None

    app = make_app(on_redis(servers).with_long_timeouts(), tmp_path)
    nested = app.topic(stream, Nested, external=Plain())

    async with app:
        for lines in ([1], None):
            with pytest.raises(InvalidMessage, match=r"Plain\(body_field=…\)"):
                await nested.publish(Nested(lines=lines))
    assert not client.exists(stream)


@on_every_version
@pytest.mark.full
async def test_maxlen_expiry_and_removed_unread_entries_are_reported(
    servers: RedisServers, client: Redis, stream: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    app = make_app(on_redis(servers).with_long_timeouts(), tmp_path)
    seen = record_invoices(app, stream)
    client.xadd(stream, {"number": 0})
    async with app, running_worker(app):
        await eventually(lambda: len(seen) == 1)
    assert [finding.severity for finding in await app.audit() if finding.promise == "C13"] == [Severity.NOTE]

    for number in range(1, 6):
        client.xadd(stream, {"number": number}, maxlen=2, approximate=False)
    client.expire(stream, 1000)
    async with app, running_worker(app):
        await eventually(lambda: len(seen) == 3)

    reported = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert [invoice.number for _, invoice in seen] == [0, 4, 5]
    for expected in (
        "its owner removes entries (2 of 6",
        "it is set to expire",
        "entries were removed before group g read them",
    ):
        assert any(line.startswith(f"stream {stream}: {expected}") for line in reported)
    assert any("the stream's owner removed entries before the group read them" in line for line in reported)


@pytest.mark.full
async def test_a_dead_letter_has_the_durability_of_its_external_topic(
    servers: RedisServers, client: Redis, stream: str, tmp_path: Path
) -> None:
    """C5"""
    base = make_app(on_redis(servers), tmp_path, replicas=5).settings  # more than there are
    app = Reliamq(base.model_copy(update={"durability": Durability.DEVELOPMENT}))
    record_invoices(app, stream)
    client.xadd(stream, {"number": "none"})

    async with app, running_worker(app):
        await letters(app, stream, 1)

    assert client.xpending(stream, "reliamq:g")["pending"] == 0


async def test_a_key_of_another_type_is_refused_and_a_missing_key_is_reported(
    servers: RedisServers, client: Redis, stream: str, tmp_path: Path
) -> None:
    app = make_app(on_redis(servers).with_long_timeouts(), tmp_path)
    record_invoices(app, stream)
    client.rpush(stream, "job")

    with pytest.raises(ConfigurationError, match="the key of that name is a list, not a stream"):
        await app.declare()
    client.delete(stream)
    await app.declare()
    reported = [
        (finding.subject, finding.found, finding.severity) for finding in await app.audit() if finding.promise == "C13"
    ]
    assert reported == [(f"stream {stream}", "none so far", Severity.RISKS)]


@pytest.mark.parametrize("name", ["{}", "{{tenant}}:{}"])
@pytest.mark.full
async def test_a_delayed_retry_on_a_cluster_adds_no_entry_to_the_external_stream(
    servers: RedisServers, stream: str, tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C6"""
    monkeypatch.setattr("reliamq.parts.shares.LONG", timedelta(seconds=0.1))
    monkeypatch.setattr("reliamq_redis.consuming.partition.MAX_POLL_SECONDS", 0.1)
    app = make_app(on_redis(servers), tmp_path, url=servers.cluster_url, lease=30, member_timeout_seconds=30)
    seen = list[tuple[int, int]]()
    counted = anyio.Event()
    invoices = app.topic(name.format(stream), Invoice, external=Plain(), key=lambda _: "all")

    @app.handler(invoices, group="g", effects="repeatable")
    async def record(invoice: Invoice, delivery: Delivery) -> None:
        if (invoice.number, delivery.attempt) == (1, 1):
            raise RetryAfter(timedelta(seconds=1), keep_order=False)
        if invoice.number == 1:
            await counted.wait()
        seen.append((invoice.number, delivery.attempt))

    async def has_one_pending_retry() -> bool:
        by_topic = {status.topic: status.unfinished for status in (await app.status()).groups or ()}
        return by_topic[f"reliamq.again.{invoices.name}"] == 1

    async with app:
        for number in (1, 2):
            await invoices.publish(Invoice(number=number, note=""))

        async with running_worker(app):
            await eventually(lambda: len(seen) == 1)
            await eventually(has_one_pending_retry)

            counted.set()
            await eventually(lambda: len(seen) == 2)

    assert seen == [(2, 1), (1, 2)]


@pytest.mark.full
async def test_the_documented_programs_work_together(
    servers: RedisServers,
    tmp_path: Path,
    stream: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("RELIAMQ_BROKER", servers.url)
    monkeypatch.setenv("RELIAMQ_DATABASE", f"sqlite:///{tmp_path}/database.db")
    (tmp_path / "billing.py").write_text(
        titled("guides/external-topics.md", "billing.py").replace('"invoices"', repr(stream))
    )
    billing = runpy.run_path(str(tmp_path / "billing.py"))
    url = f"redis://{USER}:{quote(PASSWORD, safe='')}@127.0.0.1:{servers.ports[servers.primary].plain}"

    printed = python(
        tmp_path, "-c", titled("brokers/redis.md", "invoicing.py").replace('"invoices"', repr(stream)), REDIS_URL=url
    )
    async with billing["app"], running_worker(billing["app"]):
        await eventually(lambda: "invoice 17 is booked" in capsys.readouterr().out)

    assert "{b'number': b'17', b'account': b'ada'}" in printed
