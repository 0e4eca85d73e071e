"""An old snapshot on PostgreSQL, such as that of `pg_dump`, keeps dead rows. Claims read few of them (O6)."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import timedelta

import pytest
from sqlalchemy import func, select, text
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import open_engine
from reliamq.outbox import SqlOutboxStore
from reliamq.outbox.claims import watermarks
from reliamq.outbox.table import BUCKETS, OutboxLease
from reliamq.spi import OutboxRow, Rejection, RejectionReason
from tests.core.outbox.test_backlog import flush_statistics
from tests.support.outbox import add
from tests.support.statements import observing
from tests.support.tiers import full

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("database", ["psycopg", *full("asyncpg")], indirect=True)]
LEASE = timedelta(seconds=30)
ORDERS = 40
EARLIER_ORDERS = 4_000
"""They take 200 s at 20 orders per second."""
BLOCKS = text(
    "SELECT heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read FROM pg_statio_user_tables "
    "WHERE relname = :table"
)
LEASE_AND_RELEASE = """
    DO $$ DECLARE chosen integer; BEGIN
        SET synchronous_commit = off;
        PERFORM setseed(0);
        FOR number IN 1..{orders} LOOP
            chosen := floor(random() * {buckets});
            UPDATE reliamq_outbox_lease SET owner = 'host-12345-0123abcd', until = 1 WHERE bucket = chosen;
            COMMIT;
            UPDATE reliamq_outbox_lease SET owner = NULL, until = 2 WHERE bucket = chosen;
            COMMIT;
        END LOOP;
    END $$
"""
ADD_AND_DELETE = """
    INSERT INTO reliamq_outbox
        (message_id, bucket, topic, type, source, time, content_type, body, attempts, available_at, created_at)
    SELECT number, mod(number, {buckets}), '', '', '', '', '', '', 0, 0, 0 FROM generate_series(1, {orders}) AS number;
    DELETE FROM reliamq_outbox
"""


@pytest.fixture(autouse=True)
async def old_snapshot(engine: AsyncEngine, database: str) -> AsyncIterator[None]:
    async with open_engine(database) as own, own.connect() as connection:
        await connection.execution_options(isolation_level="REPEATABLE READ")
        await connection.execute(text("SET idle_in_transaction_session_timeout = 0"))
        await connection.execute(text("SELECT 1"))
        yield


@dataclass
class Clock:
    now: float = 0.0

    def monotonic(self) -> float:
        return self.now


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """The clock by which a relay advances its low watermarks. Only the test moves it."""
    clock = Clock()
    monkeypatch.setattr(watermarks, "time", clock)
    return clock


async def leave_dead_rows(engine: AsyncEngine, script: str, orders: int) -> None:
    async with engine.connect() as connection:
        await connection.execution_options(isolation_level="AUTOCOMMIT")
        for statement in [script] if "$$" in script else script.split(";"):
            await connection.execute(text(statement.format(orders=orders, buckets=BUCKETS)))


async def blocks_read(engine: AsyncEngine, table: str) -> int:
    await flush_statistics(engine)
    async with engine.connect() as connection:
        return int(await connection.scalar(BLOCKS, {"table": table}))


async def blocks_per_order(engine: AsyncEngine, store: SqlOutboxStore, table: str) -> float:
    """Relay orders one by one, and return how many blocks of a table and its indexes each has cost."""
    before = await blocks_read(engine, table)
    for number in range(ORDERS):
        await add(engine, (f"account-{number}", number))
        while rows := await store.claim("relay", limit=100, lease=LEASE):
            await store.settle("relay", confirmed=rows, rejected=())
    return (await blocks_read(engine, table) - before) / ORDERS


async def test_an_order_reads_few_old_versions_of_the_leases(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    at_first = await blocks_per_order(engine, store, "reliamq_outbox_lease")
    await leave_dead_rows(engine, LEASE_AND_RELEASE, EARLIER_ORDERS)
    later = await blocks_per_order(engine, store, "reliamq_outbox_lease")

    assert later < at_first + 100


@pytest.mark.parametrize("is_outrun", [False, True], ids=["alone", "another-relay-sends-everything"])
async def test_a_claim_skips_the_dead_rows_of_the_outbox(
    engine: AsyncEngine, store: SqlOutboxStore, clock: Clock, is_outrun: bool
) -> None:
    await leave_dead_rows(engine, ADD_AND_DELETE, 5 * EARLIER_ORDERS)
    sender = SqlOutboxStore(engine) if is_outrun else store

    for number in range(4):
        clock.now += watermarks.FULL_SCAN_SECONDS + 1
        await add(engine, ("ada", number))
        rows = await sender.claim("sender", limit=100, lease=LEASE)
        assert not await store.claim("relay", limit=100, lease=LEASE)
        await sender.settle("sender", confirmed=rows, rejected=())

    before = await blocks_read(engine, "reliamq_outbox")
    assert not await store.claim("relay", limit=100, lease=LEASE)
    assert await blocks_read(engine, "reliamq_outbox") - before < 10 * BUCKETS


@pytest.mark.parametrize(("seconds", "expected"), [(2, 5), (30, 4)], ids=["every-40-s", "at-least-every-minute"])
async def test_slow_scans_of_the_dead_rows_are_repeated_less_often(
    engine: AsyncEngine, store: SqlOutboxStore, clock: Clock, seconds: int, expected: int
) -> None:
    scans = []

    def take_long(statement: str, _parameters: object) -> None:
        if statement.startswith("SELECT anon_1.number, anon_1.position"):
            scans.append(clock.now)
            clock.now += seconds

    end = clock.now + 200
    with observing(engine.sync_engine, take_long):
        while clock.now < end:
            clock.now += 1
            await store.claim("relay", limit=100, lease=LEASE)

    assert expected <= len(scans) <= expected + 1  # the same statement advances the watermarks


@pytest.mark.parametrize("seed", range(3))
async def test_relays_hold_different_keys_and_release_all_of_them(engine: AsyncEngine, seed: int) -> None:
    await leave_dead_rows(engine, LEASE_AND_RELEASE, 500)
    generator = random.Random(seed)
    stores = {relay: SqlOutboxStore(engine) for relay in ("one", "two", "three")}
    claims: dict[str, list[OutboxRow]] = {relay: [] for relay in stores}

    for step in range(60):
        await add(engine, *((f"account-{generator.randrange(30)}", step) for _ in range(generator.randrange(4))))
        relay, store = generator.choice(list(stores.items()))

        if generator.random() < 0.5:  # possibly without a settlement of the previous claim, as after an error
            claims[relay] = list(await store.claim(relay, limit=generator.choice([1, 5, 100]), lease=timedelta(days=1)))
            of_others = {row.message.key for other in stores if other != relay for row in claims[other]}
            assert of_others.isdisjoint(row.message.key for row in claims[relay])
            continue

        sent = generator.randint(0, len(claims[relay]))
        unsent = claims[relay][sent:][: generator.randrange(2)]
        rejected = [(row, Rejection(row.message.id, RejectionReason.UNAVAILABLE, "no")) for row in unsent]
        await store.settle(relay, confirmed=claims[relay][:sent], rejected=rejected)
        claims[relay] = []
        async with engine.connect() as connection:
            assert await connection.scalar(select(func.count()).where(OutboxLease.owner == relay)) == 0
