"""The cost of a claim does not grow with the backlog, even if rows are waiting for a retry (O6)."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta

import pytest
from sqlalchemy import insert, text, update
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import now_seconds
from reliamq.outbox import OutboxMessage, SqlOutboxStore
from reliamq.outbox.table import columns_of
from tests.support.databases import MYSQL
from tests.support.outbox import Order, orders
from tests.support.tiers import soak

pytestmark = pytest.mark.anyio
FEW = 3_000
MANY = 30_000
KEYS = 300
POSTGRESQL_READS = text(
    "SELECT (SELECT sum(seq_tup_read) FROM pg_stat_user_tables) + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes)"
)
MYSQL_READS = text("SHOW GLOBAL STATUS LIKE 'Handler_read_%'")


@pytest.mark.parametrize("database", ["psycopg", MYSQL], indirect=True)
@pytest.mark.parametrize("retrying", [1, *soak(0)], ids=["one-retried", "nothing-retried"])
@pytest.mark.full
async def test_a_claim_reads_no_more_of_a_large_table_than_of_a_small_one(engine: AsyncEngine, retrying: int) -> None:
    await _fill(engine, FEW, retrying)
    small_reads = await rows_read_by_a_claim(engine)
    await _fill(engine, MANY, 0)
    large_reads = await rows_read_by_a_claim(engine)

    assert large_reads < 2 * small_reads + 2_000


@pytest.mark.soak
@pytest.mark.parametrize(
    ("database", "statistics"),
    [
        ("psycopg", "empty"),
        ("asyncpg", "few-rows"),
        ("asyncpg", "empty-during-insert"),
        pytest.param("psycopg", "few-rows", marks=pytest.mark.soak),
        pytest.param("psycopg", "empty-during-insert", marks=pytest.mark.soak),
        pytest.param("asyncpg", "empty", marks=pytest.mark.soak),
    ],
    indirect=["database"],
)
async def test_a_plan_cached_for_a_small_table_does_not_scan_a_large_table(
    engine: AsyncEngine, statistics: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Drivers prepare frequent statements, so an idle relay caches plans for an almost empty table."""
    monkeypatch.setattr("reliamq.outbox.claims.watermarks.REFRESH_SECONDS", 0.0)
    monkeypatch.setattr("reliamq.outbox.claims.watermarks.FULL_SCAN_SECONDS", 0.0)
    store = SqlOutboxStore(engine)

    async def claim() -> int:
        rows = await store.claim("one", limit=500, lease=timedelta(seconds=30))
        await store.settle("one", confirmed=rows, rejected=[])
        return len(rows)

    for _ in range(20):
        await _fill(engine, 3, 0)
        while await claim():
            pass
        if statistics == "empty":
            await _in_autocommit(engine, f"VACUUM ANALYZE {OutboxMessage.__tablename__}")
    async with _filling(engine, MANY, 0):
        if statistics == "empty-during-insert":
            await _analyze(engine)

    before = await rows_read(engine)
    assert await claim() == 500
    assert await rows_read(engine) - before < MANY // 2


async def _fill(engine: AsyncEngine, rows: int, retrying: int) -> None:
    async with _filling(engine, rows, retrying):
        pass
    await _analyze(engine)


@asynccontextmanager
async def _filling(engine: AsyncEngine, rows: int, retrying: int) -> AsyncIterator[None]:
    """Insert rows, and commit them when the block ends."""
    messages = [orders.message(Order(account=f"a-{number % KEYS}", number=number)) for number in range(rows)]
    async with engine.begin() as connection:
        await connection.execute(insert(OutboxMessage), [columns_of(message) for message in messages])
        late = update(OutboxMessage).where(OutboxMessage.message_id == messages[0].id)
        if retrying:
            await connection.execute(late.values(available_at=now_seconds() + 3_600))
        yield


async def _analyze(engine: AsyncEngine) -> None:
    table = OutboxMessage.__tablename__
    await _in_autocommit(engine, f"ANALYZE {table}" if _is_postgresql(engine) else f"ANALYZE TABLE {table}")


async def _in_autocommit(engine: AsyncEngine, statement: str) -> None:
    async with engine.connect() as connection:
        await connection.execution_options(isolation_level="AUTOCOMMIT")
        await connection.execute(text(statement))


async def rows_read_by_a_claim(engine: AsyncEngine) -> int:
    store = SqlOutboxStore(engine)
    before = await rows_read(engine)
    rows = await store.claim("one", limit=500, lease=timedelta(seconds=30))
    read = await rows_read(engine) - before
    assert len(rows) == 500
    await store.settle("one", confirmed=[], rejected=[])
    return read


async def rows_read(engine: AsyncEngine) -> int:
    if _is_postgresql(engine):
        await flush_statistics(engine)
    async with engine.connect() as connection:
        if _is_postgresql(engine):
            return int(await connection.scalar(POSTGRESQL_READS) or 0)
        return sum(int(value) for name, value in await connection.execute(MYSQL_READS) if "_rnd" not in name)


async def flush_statistics(engine: AsyncEngine) -> None:
    """Make each pooled connection report its statistics, which it may otherwise delay by ten seconds."""
    async with AsyncExitStack() as stack:
        for _ in range(engine.pool.checkedin()):  # type: ignore[attr-defined]
            connection = await stack.enter_async_context(engine.connect())
            await connection.execute(text("SELECT pg_stat_force_next_flush()"))
            await connection.commit()


def _is_postgresql(engine: AsyncEngine) -> bool:
    return engine.dialect.name == "postgresql"
