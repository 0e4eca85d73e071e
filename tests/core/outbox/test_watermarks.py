"""On PostgreSQL, claims start at watermarks, which skip dead rows but never a pending row (O3 O6)."""

from __future__ import annotations

import random
from collections import Counter, defaultdict
from collections.abc import Sequence
from datetime import timedelta

import anyio
import pytest
from sqlalchemy import text, update
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession

from reliamq import outbox
from reliamq.database import open_engine
from reliamq.outbox import OutboxMessage, SqlOutboxStore
from reliamq.outbox.claims import watermarks
from reliamq.outbox.claims.postgresql import PostgresqlClaims
from reliamq.outbox.claims.rows import Rows
from reliamq.spi import OutboxRow
from tests.support.outbox import Order, Recorder, add, analyze, insert_now, orders, relaying, wait_for_backlog
from tests.support.servers.postgresql import run_postgresql
from tests.support.tiers import full, soak
from tests.support.waiting import eventually

from .test_backlog import rows_read

pytestmark = pytest.mark.anyio
both_drivers = pytest.mark.parametrize("database", ["psycopg", *full("asyncpg")], indirect=True)
on_postgresql = pytest.mark.parametrize("database", ["psycopg"], indirect=True)
LEASE = timedelta(seconds=30)
ACCOUNTS = 300
"""More accounts than buckets, so that all buckets have rows."""


@pytest.fixture(autouse=True)
def _refresh_in_every_claim(monkeypatch: pytest.MonkeyPatch) -> None:
    """Refresh the watermarks in every claim, and turn off full scans."""
    monkeypatch.setattr(watermarks, "REFRESH_SECONDS", 0.0)
    monkeypatch.setattr(watermarks, "FULL_SCAN_SECONDS", 1e9)


async def send_all(store: SqlOutboxStore, name: str = "one") -> list[OutboxRow]:
    """Claim and confirm until the outbox is empty, and return the rows."""
    sent: list[OutboxRow] = []
    while rows := await store.claim(name, limit=100, lease=LEASE):
        await store.settle(name, confirmed=rows, rejected=[])
        sent.extend(rows)
    return sent


def numbers_of(account: str, rows: Sequence[OutboxRow]) -> list[int]:
    found = [Order.model_validate_json(row.message.body) for row in rows]
    return [order.number for order in found if order.account == account]


async def park_below_watermarks(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    """Park the message ("a", 1), and advance the watermarks past it."""
    await add(engine, ("a", 1))
    async with engine.begin() as connection:
        await connection.execute(update(OutboxMessage).values(parked_at=1.0))
    for number in range(3):
        await add_to_all_buckets(engine, number)
        await send_all(store)


async def add_to_all_buckets(engine: AsyncEngine, number: int) -> None:
    await add(engine, *((f"a-{account}", number) for account in range(ACCOUNTS)))


@both_drivers
async def test_a_message_that_commits_late_is_not_skipped(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    async with AsyncSession(engine) as late, late.begin():
        outbox.add(late, orders, Order(account="late", number=1))
        await late.run_sync(insert_now)
        for number in range(4):
            await add_to_all_buckets(engine, number)
            assert len(await send_all(store)) == ACCOUNTS
    await add(engine, ("late", 2))

    assert numbers_of("late", await send_all(store)) == [1, 2]


@on_postgresql
@pytest.mark.full
async def test_a_slow_refresh_ignores_the_progress_of_a_concurrent_claim(
    engine: AsyncEngine, store: SqlOutboxStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A relay has two concurrent claim tasks."""
    await add_to_all_buckets(engine, 0)
    await store.claim("first", limit=10, lease=timedelta(0))
    await store.claim("first", limit=10, lease=timedelta(0))  # records a position and the open transactions
    answered = anyio.Event()
    resume = anyio.Event()
    sent = list[OutboxRow]()
    writers = watermarks._writers

    async def send_slowly() -> None:
        sent.extend(await send_all(store, "slow"))

    async def slow_writers(connection: AsyncConnection, rows: Rows) -> frozenset[str]:
        found = await writers(connection, rows)
        if not answered.is_set():
            answered.set()
            await resume.wait()
        return found

    monkeypatch.setattr(watermarks, "_writers", slow_writers)
    async with AsyncSession(engine) as late, late.begin(), anyio.create_task_group() as tasks:
        tasks.start_soon(send_slowly)
        await eventually(answered.is_set)
        monkeypatch.setattr(watermarks, "REFRESH_SECONDS", 1e9)
        outbox.add(late, orders, Order(account="late", number=1))
        await late.run_sync(insert_now)
        await add_to_all_buckets(engine, 1)
        assert await store.claim("one", limit=1_000, lease=LEASE)
        monkeypatch.setattr(watermarks, "REFRESH_SECONDS", 0.0)
        await send_all(store)  # could record a position after the uncommitted row
        resume.set()
    await add(engine, ("late", 2))
    sent += await send_all(store)

    assert numbers_of("late", sent) == [1, 2]


@on_postgresql
@pytest.mark.full
async def test_watermarks_can_be_reset_during_a_refresh(
    engine: AsyncEngine, store: SqlOutboxStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    writers = watermarks._writers

    async def requeue_first(connection: AsyncConnection, rows: Rows) -> frozenset[str]:
        await store.requeue(None)
        return await writers(connection, rows)

    monkeypatch.setattr(watermarks, "_writers", requeue_first)
    for number in range(3):
        await add_to_all_buckets(engine, number)
        assert len(await send_all(store)) == ACCOUNTS


@on_postgresql
@pytest.mark.full
async def test_a_rollback_does_not_hold_back_the_watermarks(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    async with AsyncSession(engine) as session:
        outbox.add(session, orders, Order(account="a", number=1))
        await session.run_sync(insert_now)
        await session.rollback()
    for number in range(3):
        await add_to_all_buckets(engine, number)
        assert len(await send_all(store)) == ACCOUNTS

    assert min(store._claims._watermarks.positions) > 2 * ACCOUNTS  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("database", "analyzed"),
    [
        pytest.param("psycopg", False, marks=pytest.mark.soak),
        pytest.param("asyncpg", True, marks=pytest.mark.soak),
        pytest.param("psycopg", True, marks=pytest.mark.soak),
        pytest.param("asyncpg", False, marks=pytest.mark.soak),
    ],
    indirect=["database"],
)
async def test_a_claim_does_not_read_dead_rows_that_an_open_transaction_can_see(
    engine: AsyncEngine, store: SqlOutboxStore, analyzed: bool
) -> None:
    """This also holds if the statistics describe an empty table."""
    async with engine.connect() as other:
        await other.execution_options(isolation_level="REPEATABLE READ")
        await other.execute(text("SELECT pg_current_xact_id()"))
        for number in range(20):
            await add_to_all_buckets(engine, number)
            await send_all(store)
        if analyzed:
            await analyze(engine, "reliamq_outbox")
        await add_to_all_buckets(engine, 20)
        before = await rows_read(engine)
        index_reads = await reads_by_index(engine)
        assert len(await store.claim("one", limit=ACCOUNTS, lease=LEASE)) > ACCOUNTS // 4
        read = await rows_read(engine) - before
        index_reads = await reads_by_index(engine) - index_reads

    assert read < 10 * ACCOUNTS, (index_reads, store._claims._watermarks.positions)  # type: ignore[attr-defined]


async def reads_by_index(engine: AsyncEngine) -> Counter[str]:
    """Return the reads per index, for the failure message."""
    async with engine.connect() as connection:
        found = await connection.execute(text("SELECT indexrelname, idx_tup_read FROM pg_stat_user_indexes"))
        return Counter({row.indexrelname: row.idx_tup_read for row in found})


@on_postgresql
async def test_a_full_scan_finds_rows_that_another_process_requeued(
    engine: AsyncEngine, store: SqlOutboxStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    await park_below_watermarks(engine, store)
    assert await SqlOutboxStore(engine).requeue(None) == 1
    assert await send_all(store) == []

    monkeypatch.setattr(watermarks, "FULL_SCAN_SECONDS", 0.0)
    assert numbers_of("a", await send_all(store)) == [1]


@pytest.mark.soak
async def test_a_prepared_transaction_holds_back_the_watermarks_across_a_restart(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its locks have a different transaction id after the restart."""
    with run_postgresql(max_prepared_transactions="2") as server, server.fresh_database() as url:
        async with open_engine(url) as engine:
            await outbox.create_tables_async(engine)
            store = SqlOutboxStore(engine)
            await add_to_all_buckets(engine, 0)
            await send_all(store)
            async with engine.connect() as connection:
                session = AsyncSession(connection)
                outbox.add(session, orders, Order(account="late", number=1))
                await session.run_sync(insert_now)
                await add_to_all_buckets(engine, 1)
                with monkeypatch.context() as patch:
                    patch.setattr(watermarks, "REFRESH_SECONDS", 1e9)
                    await send_all(store)
                await add_to_all_buckets(engine, 2)  # the next refresh sees a later position
                await send_all(store)
                await connection.execute(text("PREPARE TRANSACTION 'late'"))
                await connection.invalidate()
            server.process.kill()
            server.process.start()
            await engine.dispose()
            for number in range(3, 6):
                await add_to_all_buckets(engine, number)
                await send_all(store)
            async with engine.connect() as connection:
                await connection.execution_options(isolation_level="AUTOCOMMIT")
                await connection.execute(text("COMMIT PREPARED 'late'"))
            await add(engine, ("late", 2))

            assert numbers_of("late", await send_all(store)) == [1, 2]


@on_postgresql
@pytest.mark.full
async def test_a_full_scan_finds_requeued_rows_while_a_writer_is_open(
    engine: AsyncEngine, store: SqlOutboxStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    await park_below_watermarks(engine, store)
    async with AsyncSession(engine) as late, late.begin():
        outbox.add(late, orders, Order(account="late", number=1))
        await late.run_sync(insert_now)
        assert await SqlOutboxStore(engine).requeue(None) == 1
        monkeypatch.setattr(watermarks, "FULL_SCAN_SECONDS", 0.0)
        assert numbers_of("a", await send_all(store)) == [1]


@on_postgresql
@pytest.mark.full
async def test_rows_are_found_after_the_sequence_restarts(
    engine: AsyncEngine, store: SqlOutboxStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(3):
        await add_to_all_buckets(engine, number)
        await send_all(store)
    async with engine.begin() as connection:
        await connection.execute(text("TRUNCATE reliamq_outbox RESTART IDENTITY"))
    monkeypatch.setattr(watermarks, "FULL_SCAN_SECONDS", 0.0)
    await add(engine, ("a", 1))
    assert numbers_of("a", await send_all(store)) == [1]
    monkeypatch.setattr(watermarks, "FULL_SCAN_SECONDS", 1e9)
    for number in range(3):
        await add_to_all_buckets(engine, number)
        assert len(await send_all(store)) == ACCOUNTS


@on_postgresql
@pytest.mark.parametrize("seed", [0, *soak(1)])
@pytest.mark.full
async def test_each_key_is_sent_in_commit_order_under_random_transactions(engine: AsyncEngine, seed: int) -> None:
    """Each of the two relays has its own watermarks."""
    rng = random.Random(seed)
    recorder = Recorder()
    numbers = iter(range(600))
    committed = defaultdict[str, list[int]](list)

    async def book() -> None:
        for number in numbers:
            account = f"a-{rng.randrange(40)}"
            async with AsyncSession(engine) as session:
                outbox.add(session, orders, Order(account=account, number=number))
                await session.run_sync(insert_now)
                await anyio.sleep(rng.choice([0, 0, 0.005, 0.1]))
                if rng.random() < 0.2:
                    await session.rollback()
                    continue
                committed[account].append(number)  # the key is locked until the commit
                await session.commit()

    async with relaying(SqlOutboxStore(engine), recorder), relaying(SqlOutboxStore(engine), recorder):
        async with anyio.create_task_group() as tasks:
            for _ in range(20):
                tasks.start_soon(book)
        await wait_for_backlog(SqlOutboxStore(engine), 0)

    assert {account: recorder.numbers(account) for account in committed} == committed


@on_postgresql
@pytest.mark.parametrize(("reading_step", "total"), [("lease", 4), ("first_rows", 5)])  # a single row needs no read
async def test_a_replay_by_another_process_during_a_claim_keeps_the_order_of_a_key(
    engine: AsyncEngine, retaining_store: SqlOutboxStore, monkeypatch: pytest.MonkeyPatch, reading_step: str, total: int
) -> None:
    """The replay commits just before the claim reads its rows, from a watermark above the replayed rows."""
    for number in range(3):
        await add(engine, ("a", number))
        await send_all(retaining_store)
    await add(engine, *(("a", number) for number in range(3, total)))
    replayed = []
    read = getattr(PostgresqlClaims, reading_step)

    async def replay_first(*arguments, **options):
        if not replayed:
            command = SqlOutboxStore(engine, keep=timedelta(days=1))
            replayed.append(await command.replay(since=timedelta(hours=1)))
        return await read(*arguments, **options)

    monkeypatch.setattr(PostgresqlClaims, reading_step, replay_first)

    assert numbers_of("a", await send_all(retaining_store)) == list(range(total))


@on_postgresql
@pytest.mark.full
async def test_a_claim_on_a_new_server_reads_from_the_start_without_waiting_for_a_refresh(
    engine: AsyncEngine, store: SqlOutboxStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A promoted standby may reuse positions below the watermarks."""
    await park_below_watermarks(engine, store)
    await SqlOutboxStore(engine).requeue(None)
    await add(engine, ("a", 2))
    monkeypatch.setattr(watermarks, "REFRESH_SECONDS", 1e9)
    store._claims._watermarks._server_started_at = None  # type: ignore[attr-defined]

    assert numbers_of("a", await send_all(store)) == [1, 2]
