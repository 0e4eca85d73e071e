"""On PostgreSQL, the backlog of one topic delays other topics by a few claims, and each key keeps its order (O3)."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Sequence
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from itertools import count

import pytest
from sqlalchemy import insert, select, update
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.outbox import OutboxMessage, SqlOutboxStore
from reliamq.outbox.claims import watermarks
from reliamq.outbox.table import columns_of
from reliamq.spi import Message, OutboxRow, Rejection, RejectionReason
from tests.core.outbox.test_backlog import rows_read
from tests.support.tiers import full

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("database", ["psycopg", *full("asyncpg")], indirect=True)]
LEASE = timedelta(hours=1)
LIMIT = 40
BACKLOG = 50 * LIMIT
FEW_CLAIMS = 12
numbers = count()


@pytest.fixture(autouse=True)
def _refresh_in_every_claim(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watermarks, "REFRESH_SECONDS", 0.0)
    monkeypatch.setattr(watermarks, "FULL_SCAN_SECONDS", 1e9)


async def insert_rows(connection: AsyncConnection, topic: str, keys: Sequence[object]) -> list[str]:
    """Add a message for each key, and return their ids."""
    now = datetime.now(UTC)
    messages = [Message(topic, b"body", str(next(numbers)), "T", "s", now, str(key).encode()) for key in keys]
    await connection.execute(insert(OutboxMessage), [columns_of(message) for message in messages])
    return [message.id for message in messages]


async def add(engine: AsyncEngine, topic: str, keys: Sequence[object]) -> list[str]:
    async with engine.begin() as connection:
        return await insert_rows(connection, topic, keys)


async def send(store: SqlOutboxStore, topic: str) -> list[str]:
    """Confirm a few claims, and return the ids of a topic's messages."""
    sent = []
    for _ in range(FEW_CLAIMS):
        rows = await store.claim("relay", limit=LIMIT, lease=LEASE)
        assert 0 < len(rows) <= LIMIT
        await store.settle("relay", confirmed=rows, rejected=())
        sent += [row.message.id for row in rows if row.message.topic == topic]
    return sent


async def test_other_topics_wait_for_a_few_claims(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    await add(engine, "imports", range(BACKLOG // 2))
    old = await add(engine, "orders", ["ada", "bob"])
    await add(engine, "imports", range(BACKLOG // 2))
    assert sorted(await send(store, "orders")) == sorted(old)

    fresh = await add(engine, "orders", ["ada"] * 3)
    assert await send(store, "orders") == fresh


async def test_the_search_reads_the_backlog_once(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    await add(engine, "imports", range(10 * BACKLOG))
    await send(store, "orders")
    before = await rows_read(engine)

    fresh = await add(engine, "orders", ["ada"])
    assert await send(store, "orders") == fresh
    assert await rows_read(engine) - before < 10 * BACKLOG // 2


async def test_a_row_that_commits_late_is_not_overtaken(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    await add(engine, "imports", range(BACKLOG))
    async with engine.begin() as unfinished:
        first = await insert_rows(unfinished, "orders", ["ada"])
        await add(engine, "imports", range(LIMIT))
        assert await send(store, "orders") == []
    second = await add(engine, "orders", ["ada"])

    assert await send(store, "orders") == first + second


async def test_a_key_waits_for_its_retry(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    await add(engine, "imports", range(BACKLOG))
    first, second, other = await add(engine, "orders", ["ada", "ada", "bob"])
    retry = update(OutboxMessage).where(OutboxMessage.message_id == first)

    async with engine.begin() as connection:
        await connection.execute(retry.values(available_at=1e10))
    assert await send(store, "orders") == [other]

    async with engine.begin() as connection:
        await connection.execute(retry.values(available_at=0))
    assert await send(store, "orders") == [first, second]


async def test_replayed_rows_are_not_overtaken(engine: AsyncEngine, retaining_store: SqlOutboxStore) -> None:
    await add(engine, "imports", range(BACKLOG))
    first = await add(engine, "orders", ["ada"])
    assert await send(retaining_store, "orders") == first

    second = await add(engine, "orders", ["ada"])
    await SqlOutboxStore(engine, keep=LEASE).replay(since=LEASE, topic="orders", allow_repeats=True)

    assert await send(retaining_store, "orders") == first + second


@pytest.mark.parametrize("seed", [0, 1, *full(*range(2, 12))])
async def test_each_claim_has_the_first_pending_rows_of_its_keys(
    engine: AsyncEngine, retaining_store: SqlOutboxStore, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    generator = random.Random(seed)
    monkeypatch.setattr("reliamq.outbox.store.retry_seconds", lambda _attempts: 0.05)
    monkeypatch.setattr("reliamq.outbox.claims.other_topics.MAX_KNOWN_ROWS", generator.choice([3, 30, 1000]))
    stores = {relay: SqlOutboxStore(engine, max_attempts=1000, keep=LEASE) for relay in ("one", "two")}
    claims: dict[str, Sequence[OutboxRow]] = dict.fromkeys(stores, ())
    await add(engine, "imports", [generator.randrange(200) for _ in range(BACKLOG)])

    async with AsyncExitStack() as unfinished:
        open_key = None
        for _ in range(150):
            relay, store = generator.choice(list(stores.items()))
            action = generator.random()
            if action < 0.25:
                keys = [key for key in generator.choices("abcd", k=3) if key != open_key] or ["e"]
                await add(engine, generator.choice(["orders", "orders", "refunds", "imports"]), keys)
            elif action < 0.35 and open_key is None:
                open_key = generator.choice("abcd")
                await insert_rows(await unfinished.enter_async_context(engine.begin()), "orders", [open_key])
            elif action < 0.45:
                await unfinished.aclose()
                open_key = None
            elif action < 0.48 and open_key is None:
                await retaining_store.replay(since=LEASE, topic="orders", allow_repeats=True)
            else:
                await settle_at_random(store, relay, claims[relay], generator)
                claims[relay] = await store.claim(
                    relay, limit=LIMIT, lease=LEASE, max_bytes=generator.choice([30, 1000, 1000, 1000])
                )
                await check_prefixes(engine, claims[relay])


async def settle_at_random(
    store: SqlOutboxStore, relay: str, rows: Sequence[OutboxRow], generator: random.Random
) -> None:
    sent = len(rows) - generator.choice([0, 0, 1, 3])
    unsent = rows[max(0, sent) :][:1]
    rejected = [(row, Rejection(row.message.id, RejectionReason.INVALID, "no")) for row in unsent]
    await store.settle(relay, confirmed=rows[: max(0, sent)], rejected=rejected)


async def check_prefixes(engine: AsyncEngine, rows: Sequence[OutboxRow]) -> None:
    claimed = defaultdict(list)
    for row in rows:
        claimed[row.message.topic, row.message.key].append(row.position)

    pending = defaultdict(list)
    async with engine.connect() as connection:
        columns = OutboxMessage.position, OutboxMessage.topic, OutboxMessage.key
        for position, topic, key in await connection.execute(select(*columns).order_by(OutboxMessage.position)):
            pending[topic, key].append(position)

    assert len(rows) <= LIMIT
    assert claimed == {key: pending[key][: len(positions)] for key, positions in claimed.items()}
