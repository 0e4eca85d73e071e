"""A relay process that is killed or frozen loses no message and blocks no other relay (O3, O4)."""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path

import pytest
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.backends import open_backend
from reliamq.outbox import SqlOutboxStore
from reliamq.spi import Backend, Durability, GroupSpec, TopicSpec
from tests.support.databases import servers_in_full
from tests.support.forked import HaltingProcess, halting_process
from tests.support.outbox import Order, Recorder, add, drain, first_occurrences, wait_for_backlog
from tests.support.tiers import full, soak
from tests.support.waiting import eventually

from .relay_process import relay_and_halt

pytestmark = pytest.mark.anyio
LEASE = timedelta(seconds=30)
KEEP = timedelta(hours=1)
SHORT_LEASE_SECONDS = 1.0


@pytest.fixture
async def backend(tmp_path: Path) -> Backend:
    backend = open_backend(f"embedded:///{tmp_path}/broker.db")
    async with backend.storage() as storage:
        spec = TopicSpec("orders", (GroupSpec("g"),), durability=Durability.DEVELOPMENT)
        assert await storage.declare([spec]) == []
    return backend


@asynccontextmanager
async def relay_process(
    database: str, backend: Backend, stage: str, keep: timedelta = timedelta(0)
) -> AsyncIterator[HaltingProcess]:
    """Yield a relay that has halted at `stage`, and kill it afterwards. It retains sent rows for `keep`."""
    options = (SHORT_LEASE_SECONDS, keep.total_seconds())
    async with halting_process(relay_and_halt, database, backend.url, stage, *options) as process:
        assert await process.read_word() == stage
        yield process


async def broker_messages(backend: Backend) -> list[tuple[str, str, int]]:
    """Return the id, account and number of each message on the broker, in order."""
    async with backend.subscription("orders", "g", lease=LEASE) as subscription:
        found = await subscription.receive(1_000, max_bytes=1 << 24, wait=timedelta(seconds=5))
        decoded = [(delivery.message.id, Order.model_validate_json(delivery.message.body)) for delivery in found]
    return [(message_id, order.account, order.number) for message_id, order in decoded]


@pytest.mark.parametrize("stage", ["claimed", "sent", *full("settled")])
async def test_a_killed_relays_rows_are_sent_by_the_next_with_the_same_ids_and_in_order(
    engine: AsyncEngine, store: SqlOutboxStore, database: str, backend: Backend, stage: str
) -> None:
    added = await add(engine, *(("abc"[number % 3], number) for number in range(30)))
    async with relay_process(database, backend, stage) as process:
        process.send_signal(signal.SIGKILL)
        assert await process.wait() == -signal.SIGKILL

    async with backend.publisher() as publisher:
        await drain(store, publisher)

    found = await broker_messages(backend)
    assert {message_id for message_id, _, _ in found} == set(added)
    for offset, account in enumerate("abc"):
        assert first_occurrences([number for _, key, number in found if key == account]) == list(range(offset, 30, 3))


@pytest.mark.soak
@pytest.mark.parametrize("stage", ["claimed", "sent", "settled"])
async def test_a_relay_killed_on_replayed_rows_loses_none_of_them(
    engine: AsyncEngine, retaining_store: SqlOutboxStore, database: str, backend: Backend, stage: str
) -> None:
    """O4, O7"""
    added = await add(engine, *(("abc"[number % 3], number) for number in range(30)))
    await drain(retaining_store, Recorder())  # a broker that then loses its data
    assert await retaining_store.replay(since=KEEP) == 30
    async with relay_process(database, backend, stage, KEEP) as process:
        process.send_signal(signal.SIGKILL)
        assert await process.wait() == -signal.SIGKILL

    async with backend.publisher() as publisher:
        await drain(retaining_store, publisher)

    found = await broker_messages(backend)
    assert {message_id for message_id, _, _ in found} == set(added)
    for offset, account in enumerate("abc"):
        assert first_occurrences([number for _, key, number in found if key == account]) == list(range(offset, 30, 3))
    assert (await retaining_store.status()).kept == 30


@servers_in_full
async def test_a_replay_that_is_killed_has_changed_nothing_and_can_be_repeated(
    engine: AsyncEngine, retaining_store: SqlOutboxStore, database: str, backend: Backend
) -> None:
    """O7"""
    added = await add(engine, *(("abc"[number % 3], number) for number in range(30)))
    await drain(retaining_store, Recorder())
    async with relay_process(database, backend, "replaying", KEEP) as process:
        process.send_signal(signal.SIGKILL)
        assert await process.wait() == -signal.SIGKILL

    status = await retaining_store.status()
    assert (status.waiting, status.kept) == (0, 30)
    assert await retaining_store.replay(since=KEEP) == 30
    again = Recorder()
    await drain(retaining_store, again)
    assert {message.id for message in again.stored} == set(added)


@servers_in_full
async def test_a_relay_frozen_past_its_lease_does_not_send_its_claim(
    engine: AsyncEngine, store: SqlOutboxStore, database: str, backend: Backend
) -> None:
    await add(engine, *(("a", number) for number in range(5)))
    recorder = Recorder()
    async with relay_process(database, backend, "claimed") as process:
        os.kill(process.pid, signal.SIGSTOP)
        await drain(store, recorder)  # takes over when the lease expires
        os.kill(process.pid, signal.SIGCONT)
        await process.proceed()
        await add(engine, ("b", 7))  # the next claim shows that it has dropped the previous claim
        assert await process.read_word() == "claimed"

    assert recorder.numbers("a") == [0, 1, 2, 3, 4]
    async with backend.subscription("orders", "g", lease=LEASE) as subscription:
        assert not await subscription.receive(10, max_bytes=1 << 20, wait=timedelta(0))


async def test_a_relay_frozen_after_sending_does_not_disturb_the_claim_of_its_successor(
    engine: AsyncEngine, store: SqlOutboxStore, database: str, backend: Backend
) -> None:
    await add(engine, *(("a", number) for number in range(5)))
    taken_over: list[int] = []
    async with relay_process(database, backend, "sent") as process:
        os.kill(process.pid, signal.SIGSTOP)
        await eventually(lambda: _take_over(store, taken_over))
        await add(engine, ("a", 5))
        os.kill(process.pid, signal.SIGCONT)
        await process.proceed()
        await wait_for_backlog(store, 1)  # the late confirmations are valid

        assert taken_over == [0, 1, 2, 3, 4]
        assert await store.claim("third", limit=10, lease=LEASE) == []  # the successor still holds the key of row 5

    assert [number for _, _, number in await broker_messages(backend)] == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("database", ["psycopg", *soak("asyncpg")], indirect=True)
@pytest.mark.parametrize("stage", ["leasing", "settling"])
@pytest.mark.full
async def test_a_relay_frozen_in_a_transaction_loses_its_locks(
    engine: AsyncEngine, store: SqlOutboxStore, database: str, backend: Backend, stage: str
) -> None:
    await add(engine, *(("a", number) for number in range(5)))
    recorder = Recorder()
    async with relay_process(database, backend, stage) as process:
        os.kill(process.pid, signal.SIGSTOP)
        await drain(store, recorder)  # the server ends the session, and the lease expires
        os.kill(process.pid, signal.SIGCONT)
        await process.proceed()
        await add(engine, ("b", 7))
        assert await process.read_word() == stage  # it continues on a new connection

    assert first_occurrences(recorder.numbers("a")) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("database", ["psycopg"], indirect=True)
@pytest.mark.full
async def test_a_frozen_replay_does_not_block_settlement(
    engine: AsyncEngine, retaining_store: SqlOutboxStore, database: str, backend: Backend
) -> None:
    await add(engine, ("a", 1))
    await drain(retaining_store, Recorder())
    async with relay_process(database, backend, "replaying", KEEP) as process:
        os.kill(process.pid, signal.SIGSTOP)
        await add(engine, ("a", 2))
        await drain(retaining_store, recorder := Recorder())

    assert recorder.numbers("a") == [2]  # the server rolled back the replay


@pytest.mark.parametrize("database", ["psycopg"], indirect=True)
@pytest.mark.full
async def test_a_relay_frozen_during_cleanup_does_not_block_other_relays(
    engine: AsyncEngine, retaining_store: SqlOutboxStore, database: str, backend: Backend
) -> None:
    await add(engine, ("a", 1))
    await drain(retaining_store, Recorder())
    short = timedelta(milliseconds=1)
    async with relay_process(database, backend, "cleaning", short) as process:
        os.kill(process.pid, signal.SIGSTOP)
        await add(engine, ("a", 2))
        await drain(SqlOutboxStore(engine, keep=short), recorder := Recorder())

    assert recorder.numbers("a") == [2]


async def _take_over(store: SqlOutboxStore, into: list[int]) -> bool:
    rows = await store.claim("successor", limit=10, lease=LEASE)
    into.extend(Order.model_validate_json(row.message.body).number for row in rows)
    return bool(rows)
