"""Delayed messages and their cancellation."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import Any

import asyncpg
import psycopg
import pytest
from sqlalchemy import create_engine
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from reliamq import ConfigurationError, outbox
from reliamq.database import open_sync_engine
from reliamq.outbox import SqlOutboxStore
from reliamq.outbox.delayed import LaterRows
from reliamq.settings import DEFAULT_TABLES
from reliamq.spi import TransactionRequired
from tests.support.databases import MYSQL
from tests.support.outbox import every_driver, orders, unordered

from .conftest import (
    DAY,
    HOUR,
    PAST,
    DatabaseClock,
    add,
    cancel,
    execute,
    only_postgresql,
    only_sqlite,
    order,
    sent,
    sqlite_by_default,
)

pytestmark = pytest.mark.anyio
NOON = datetime(2031, 5, 1, 12, tzinfo=UTC)
SECOND = timedelta(seconds=1)
on_servers = pytest.mark.parametrize("database", ["psycopg", MYSQL], indirect=True)


@every_driver
async def test_a_message_is_sent_at_its_time_by_the_clock_of_the_database(clock: DatabaseClock) -> None:
    """O8 O9"""
    await clock.set(NOON)
    async with clock.open() as engine:
        await add(engine, "at", at=NOON + 2 * HOUR)
        await add(engine, "delay", delay=HOUR)
        await add(engine, "now")
        seen = []
        for elapsed in (HOUR - SECOND, HOUR + SECOND, 2 * HOUR - SECOND, 2 * HOUR + SECOND):
            await clock.set(NOON + elapsed)
            seen.append(await sent(engine))

    assert seen == [["now"], ["delay"], [], ["at"]]


@pytest.mark.full
async def test_the_messages_of_a_key_are_ordered_by_due_time_and_then_by_insertion(engine: AsyncEngine) -> None:
    """O3"""
    async with AsyncSession(engine) as session, session.begin():
        last = outbox.add(session, orders, order(0), at=PAST + HOUR)
        first = outbox.add_all(session, orders, map(order, range(300)), at=PAST)

    assert await sent(engine) == [*first, last]


@pytest.mark.full
@sqlite_by_default
async def test_cancel_returns_whether_the_message_was_still_delayed(engine: AsyncEngine) -> None:
    await add(engine, "gone", at=PAST)
    assert await sent(engine) == ["gone"]
    await add(engine, "waits", at=PAST)
    await add(engine, "waits", topic=unordered, at=PAST)
    await add(engine, "at once")

    results = [await cancel(engine, id) for id in ("waits", "waits", "gone", "at once", "unknown")]

    assert results == [True, False, False, False, False]
    assert sorted(await sent(engine)) == ["at once", "waits"]


@sqlite_by_default
async def test_a_rollback_undoes_add_and_cancel(engine: AsyncEngine) -> None:
    """O1"""
    await add(engine, "kept", at=PAST)
    async with AsyncSession(engine) as session:
        outbox.add(session, orders, order(1), at=PAST)
        assert await outbox.cancel(session, orders, "kept")
        await session.rollback()

    assert await sent(engine) == ["kept"]


@sqlite_by_default
async def test_a_message_is_rescheduled_by_cancelling_and_adding_in_one_transaction(
    engine: AsyncEngine, database: str
) -> None:
    await add(engine, "one", delay=DAY)
    with pytest.raises(IntegrityError):
        await add(engine, "one", delay=HOUR)
    with open_sync_engine(database) as sync_engine, Session(sync_engine, autoflush=False) as session, session.begin():
        for at in (NOON, NOON, PAST):
            assert outbox.cancel(session, orders, "one") is True
            outbox.add(session, orders, order(1), id="one", at=at)

    assert await sent(engine) == ["one"]
    assert not await cancel(engine, "one")


@sqlite_by_default
async def test_a_message_whose_id_is_in_the_outbox_stays_delayed_and_blocks_no_other(engine: AsyncEngine) -> None:
    await add(engine, "duplicate")
    await execute(engine, "UPDATE reliamq_outbox SET parked_at = 1")
    await add(engine, "duplicate", at=PAST)
    await add(engine, "other", at=PAST + HOUR)

    assert await sent(engine) == ["other"]
    await SqlOutboxStore(engine).purge(None)
    assert await sent(engine) == ["duplicate"]


@pytest.mark.full
@on_servers
async def test_an_open_transaction_blocks_only_its_own_keys(engine: AsyncEngine) -> None:
    """O3"""
    for id in ("a1", "a2", "b1", "c1"):
        await add(engine, id, id[0], at=PAST)
    async with AsyncSession(engine) as cancelling, AsyncSession(engine) as adding:
        assert await outbox.cancel(cancelling, orders, "a1")
        outbox.add(adding, orders, order(1, "b"), id="b0")
        await adding.flush()
        assert await sent(engine) == ["c1"]
        await cancelling.rollback()
        await adding.commit()

    assert sorted(await sent(engine), key=lambda id: id[0]) == ["a1", "a2", "b0", "b1"]


@pytest.mark.full
async def test_the_age_of_a_message_counts_from_its_due_time(clock: DatabaseClock) -> None:
    await clock.set(NOON)
    async with clock.open() as engine:
        store = SqlOutboxStore(engine)
        await add(engine, "soon", delay=HOUR)
        await add(engine, "tomorrow", delay=DAY)
        assert ((await store.status()).waiting, await store.later()) == (0, 2)
        await clock.set(NOON + HOUR + 30 * SECOND)
        await add(engine, "added late", at=PAST)

        for _ in ("before a relay has moved them", "afterwards"):
            status = await store.status()
            assert (status.waiting, round(status.oldest_seconds or 0), await store.later()) == (2, 30, 1)
            await store.claim("relay", limit=10, lease=DAY)


@pytest.mark.full
async def test_selected_rows_can_be_released_before_they_are_due(engine: AsyncEngine) -> None:
    await add(engine, "second", delay=DAY)
    await add(engine, "first", delay=HOUR, headers={"h": "ü"})
    rows = LaterRows(engine, DEFAULT_TABLES)
    first, _ = await rows.waiting()

    assert (first.message.headers, round(first.due_at - first.created_at)) == ({"h": "ü"}, 3600)
    assert [await rows.release([first]) for _ in range(2)] == [1, 0]
    assert await sent(engine) == ["first"]


@sqlite_by_default
async def test_a_driver_connection_adds_and_cancels_delayed_messages(engine: AsyncEngine, database: str) -> None:
    with open_sync_engine(database) as sync_engine, sync_engine.begin() as transaction:
        connection = transaction.connection.driver_connection
        outbox.insert(connection, orders, order(1), id="due", at=PAST)
        outbox.insert(connection, orders, order(2), id="waits", delay=DAY)
        outbox.insert(connection, orders, order(3), id="cancelled", delay=timedelta(0))
        assert [outbox.cancel_inserted(connection, orders, "cancelled") for _ in range(2)] == [True, False]

    assert (await sent(engine), await SqlOutboxStore(engine).later()) == (["due"], 1)


@only_postgresql
@pytest.mark.parametrize("connect", [asyncpg.connect, psycopg.AsyncConnection.connect], ids=["asyncpg", "psycopg"])
async def test_an_async_driver_connection_adds_and_cancels_delayed_messages(
    engine: AsyncEngine, postgresql_url: str, connect: Any
) -> None:
    connection = await connect(postgresql_url)
    async with connection.transaction():
        await outbox.insert_async(connection, orders, order(1), id="due", at=PAST)
        await outbox.insert_async(connection, orders, order(2), id="waits", delay=DAY)
        await outbox.insert_async(connection, orders, order(3), id="cancelled", at=PAST)
        assert [await outbox.cancel_inserted_async(connection, orders, "cancelled") for _ in range(2)] == [True, False]
    await connection.close()

    assert (await sent(engine), await SqlOutboxStore(engine).later()) == (["due"], 1)


@pytest.mark.parametrize(
    ("when", "error"),
    [
        ({"at": datetime(2031, 1, 1)}, "at must be a datetime with a time zone"),
        ({"at": "tomorrow"}, "at must be a datetime with a time zone"),
        ({"at": NOON, "delay": HOUR}, "at must be None if there is a delay"),
        ({"delay": 5}, r"delay must be a timedelta.*timedelta\(seconds=5\)"),
        ({"delay": -HOUR}, "delay must not be negative"),
    ],
)
def test_an_invalid_due_time_names_the_parameter(when: dict[str, Any], error: str) -> None:
    session = Session(create_engine("sqlite://"))
    with pytest.raises(ConfigurationError, match=f"topic 'orders': {error}"):
        outbox.add(session, orders, order(1), **when)
    assert not session.new


@only_sqlite
async def test_a_cancellation_needs_an_id_and_a_transaction(engine: AsyncEngine) -> None:
    with pytest.raises(ConfigurationError, match="id must be the text"):
        await cancel(engine, 7)  # type: ignore[arg-type]  # on purpose
    with pytest.raises(TransactionRequired):
        await cancel(engine.execution_options(isolation_level="AUTOCOMMIT"), "one")
    with closing(sqlite3.connect(":memory:")) as empty, pytest.raises(ConfigurationError, match="has no table"):
        outbox.insert(empty, orders, order(1), delay=HOUR)
