"""Positions keep increasing, and every sent row is kept, although the outbox's sequence has gone back."""

import random
from datetime import timedelta
from uuid import uuid4

import pytest
from sqlalchemy import make_url, text

from reliamq import idempotency
from reliamq.database import open_engine
from reliamq.outbox import SqlOutboxStore
from tests.support.databases import asyncpg_in_full
from tests.support.outbox import Recorder, add, drain, first_occurrences
from tests.support.tenants import sql

pytestmark = pytest.mark.anyio

DAY = timedelta(days=1)
on_postgresql = pytest.mark.parametrize("database", ["psycopg"], indirect=True)


async def restart_sequence(engine, position=1):
    statements = {
        "postgresql": [f"ALTER SEQUENCE reliamq_outbox_position_seq RESTART WITH {position}"],
        "mysql": [f"ALTER TABLE reliamq_outbox AUTO_INCREMENT = {position}"],
        "sqlite": [
            "DELETE FROM sqlite_sequence WHERE name = 'reliamq_outbox'",
            f"INSERT INTO sqlite_sequence VALUES ('reliamq_outbox', {position - 1})",
        ],
    }
    async with engine.begin() as connection:
        for statement in statements[engine.dialect.name]:
            await connection.execute(text(statement))


async def add_numbers(engine, start, stop):
    await add(engine, *[("a", number) for number in range(start, stop)])


def assert_in_order(recorder, count):
    sequences = [message.sequence for message in recorder.stored]
    assert recorder.numbers("a") == list(range(count))
    assert sequences == sorted(set(sequences))


async def assert_replayed_in_order(store, count):
    recorder = Recorder()
    assert await store.replay(since=DAY, allow_repeats=True) == count
    await drain(store, recorder)
    assert_in_order(recorder, count)


@asyncpg_in_full
@pytest.mark.parametrize(
    ("start", "total"),
    [
        pytest.param(1, 8, id="low positions are kept"),
        pytest.param(1_000_000, 8, id="only high positions are kept", marks=pytest.mark.full),
        pytest.param(3, 30, id="the sequence has caught up", marks=pytest.mark.full),
    ],
)
async def test_a_restarted_sequence_neither_reorders_nor_drops_kept_rows(engine, retaining_store, start, total):
    recorder = Recorder()
    await restart_sequence(engine, start)
    await add_numbers(engine, 0, 5)
    await drain(retaining_store, recorder)

    await restart_sequence(engine)
    await add_numbers(engine, 5, total)
    await drain(retaining_store, recorder)
    await add_numbers(engine, total, total + 1)
    await drain(retaining_store, recorder)

    assert_in_order(recorder, total + 1)
    await assert_replayed_in_order(retaining_store, total + 1)


@pytest.mark.full
async def test_positions_increase_without_kept_rows(engine):
    await idempotency.create_tables_async(engine)
    recorder = Recorder()
    for start in (0, 10, 12):
        await add_numbers(engine, start, max(10, start + 2))
        await drain(SqlOutboxStore(engine), recorder)

    await restart_sequence(engine)
    await add_numbers(engine, 14, 16)
    await drain(SqlOutboxStore(engine), recorder)

    assert_in_order(recorder, 16)


@pytest.mark.full
async def test_a_small_step_back_under_a_running_relay_drops_no_kept_row(engine, retaining_store):
    recorder = Recorder()
    await restart_sequence(engine, 1000)
    for number in range(4):
        await add_numbers(engine, number, number + 1)
        await drain(retaining_store, recorder)

    await restart_sequence(engine, 1002)
    await add_numbers(engine, 4, 8)
    await drain(retaining_store, recorder)

    assert first_occurrences(recorder.numbers("a")) == list(range(8))
    await assert_replayed_in_order(retaining_store, 8)


@pytest.mark.full
async def test_a_replay_before_the_first_claim_is_complete(engine, retaining_store):
    await add_numbers(engine, 0, 5)
    await drain(retaining_store, Recorder())
    await restart_sequence(engine)
    await add_numbers(engine, 5, 8)

    recorder = Recorder()
    assert await retaining_store.replay(since=DAY, allow_repeats=True) == 5
    await drain(retaining_store, recorder)

    assert_in_order(recorder, 8)


@pytest.mark.full
@on_postgresql
@pytest.mark.parametrize(("restart_at", "total"), [(1, 15), (105, 10)], ids=["below it", "within it"])
async def test_a_backlog_keeps_its_order(engine, store, restart_at, total):
    await restart_sequence(engine, 100)
    await add_numbers(engine, 0, 10)
    await restart_sequence(engine, restart_at)
    await add_numbers(engine, 10, total)

    recorder = Recorder()
    await drain(store, recorder)

    assert_in_order(recorder, total)


@pytest.mark.full
@on_postgresql
async def test_the_documented_permissions_are_enough(database, engine, retaining_store):
    recorder = Recorder()
    await restart_sequence(engine, 2_500_000)
    await add_numbers(engine, 0, 5)
    await drain(retaining_store, recorder)
    await restart_sequence(engine)

    user = f"relay_{uuid4().hex}"
    await sql(
        database,
        f"CREATE ROLE {user} LOGIN",
        f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {user}",
        f"GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO {user}",
    )
    async with open_engine(str(make_url(database).set(username=user))) as limited:
        store = SqlOutboxStore(limited, keep=DAY)
        await add_numbers(limited, 5, 8)
        assert not await store.claim("relay", limit=10, lease=DAY)

        for start in (8, 10):
            await add_numbers(limited, start, start + 2)
            await drain(store, recorder)

    assert_in_order(recorder, 12)


@pytest.mark.full
@pytest.mark.parametrize("seed", range(3))
async def test_random_restarts_under_competing_relays(engine, retaining_store, seed):
    generator = random.Random(seed)
    recorder = Recorder()
    count = 0
    for _ in range(8):
        if count and generator.random() < 0.6:
            await restart_sequence(engine, generator.choice(recorder.stored).sequence)

        added = generator.randint(1, 12)
        await add_numbers(engine, count, count + added)
        count += added
        await drain(SqlOutboxStore(engine, keep=DAY), recorder, recorder, batch=generator.randint(1, 20))

    assert_in_order(recorder, count)
    await assert_replayed_in_order(retaining_store, count)
