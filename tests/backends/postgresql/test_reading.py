"""How readers of the PostgreSQL log are woken, and how their reads are combined."""

import asyncio
from contextlib import aclosing
from functools import partial

import anyio
import pytest

from reliamq.backends import open_backend
from reliamq.logkit import Record
from reliamq_postgresql import notifications, statements
from tests.support.tenants import sql
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.server]


@pytest.fixture
async def log(postgresql_url, monkeypatch):
    monkeypatch.setattr(notifications, "MAX_WAIT_SECONDS", 3600)
    async with aclosing(open_backend(postgresql_url, {}).make_log()) as log:
        await log.create(["orders"])
        yield log


async def append(log, partition, *bodies):
    return await log.append("orders", [Record(partition, None, {}, body) for body in bodies])


def bodies_of(records):
    return [record.body for record in records]


async def test_concurrent_reads_get_their_own_records_and_limits(log):
    large = bytes(2**20)
    first, *_ = await append(log, 0, b"a", b"b", b"c")
    await append(log, 1, large, large, large)
    for partition in range(2, 40):
        await append(log, partition, b"%d" % partition)

    reads = [log.read("orders", 0, first), *[log.read("orders", partition, 0) for partition in range(40)]]
    after_first, from_start, limited, *others = await asyncio.gather(*reads)

    assert (bodies_of(after_first), bodies_of(from_start), len(limited)) == ([b"b", b"c"], [b"a", b"b", b"c"], 2)
    assert [(record.share, record.body) for (record,) in others] == [
        (partition, b"%d" % partition) for partition in range(2, 40)
    ]


@pytest.mark.full
async def test_cancelling_one_read_does_not_affect_another(log):
    await append(log, 0, b"a")
    await append(log, 1, b"b")
    await log.read("orders", 0, 0)  # so that the following reads need not wait for a poll

    cancelled, kept = [asyncio.create_task(log.read("orders", partition, 0)) for partition in (0, 1)]
    await asyncio.sleep(0)
    cancelled.cancel()

    with anyio.fail_after(TIMEOUT_SECONDS):
        assert bodies_of(await kept) == [b"b"]
    assert cancelled.cancelled()


async def test_an_append_wakes_readers_of_the_same_process_directly(log, monkeypatch):
    # Polls never find anything
    monkeypatch.setattr(statements, "END_POSITIONS", f"{statements.END_POSITIONS} AND false")
    reading = asyncio.create_task(log.read("orders", 0, 0))

    await append(log, 0, b"a")

    with anyio.fail_after(TIMEOUT_SECONDS):
        assert bodies_of(await reading) == [b"a"]


@pytest.fixture
async def reader(log, postgresql_url, monkeypatch):
    """Another process's log, which has read the first record, and polls only when a notification makes it."""
    monkeypatch.setattr(notifications, "POLL_SECONDS", 3600)
    async with aclosing(open_backend(postgresql_url, {}).make_log()) as reader:
        (position,) = await append(log, 0, b"first")
        await reader.read("orders", 0, 0)
        yield partial(reader.read, "orders", 0, position)


async def test_a_notification_has_the_end_positions(log, reader, monkeypatch):
    monkeypatch.setattr(statements, "END_POSITIONS", f"{statements.END_POSITIONS} AND false")

    await append(log, 0, b"a")

    with anyio.fail_after(TIMEOUT_SECONDS):
        assert bodies_of(await reader()) == [b"a"]


@pytest.mark.full
@pytest.mark.parametrize("payload", ["orders", "orders 0:x", "orders 0:1 "])
async def test_after_a_notification_without_positions_readers_poll(log, reader, postgresql_url, payload, monkeypatch):
    """Version 0.2 sends only the topic, and only for the first of several commits in quick succession."""
    monkeypatch.setattr(notifications, "BUSY_SECONDS", 3600)
    monkeypatch.setattr(notifications.Notifier, "notify", lambda *_: None)
    await sql(postgresql_url, f"NOTIFY reliamq_broker, '{payload}'".replace(":", r"\:"))

    await append(log, 0, b"a")

    with anyio.fail_after(TIMEOUT_SECONDS):
        assert bodies_of(await reader()) == [b"a"]


async def test_an_end_position_that_the_server_lacks_hides_no_record(log, reader, postgresql_url, monkeypatch):
    """A failover can lose records that were announced."""
    monkeypatch.setattr(notifications, "MAX_WAIT_SECONDS", 0.05)
    await sql(postgresql_url, rf"NOTIFY reliamq_broker, 'orders 0\:{2**62}'")
    assert not await reader()

    await append(log, 0, b"a")

    assert bodies_of(await eventually(reader)) == [b"a"]
