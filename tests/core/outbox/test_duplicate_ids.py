"""Adding a message whose id is already pending in the outbox."""

from __future__ import annotations

import asyncio
import re
from typing import Any

import psycopg
import pytest
from psycopg.rows import scalar_row
from pydantic import BaseModel
from pymysql.cursors import DictCursor
from sqlalchemy import Engine, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import InvalidMessage, Topic, outbox
from reliamq.encryption import Keyring
from reliamq.outbox import SqlOutboxStore
from tests.core.schedules.conftest import DAY, PAST, add, order, sent
from tests.support.connections import all_connections, server_connections, transaction, wait_for_blocked
from tests.support.databases import asyncpg_in_full, servers_in_full
from tests.support.outbox import Booking, Order, orders

pytestmark = pytest.mark.anyio
now_and_delayed = pytest.mark.parametrize("when", [{}, {"at": PAST}], ids=["now", "delayed"])


def reused_ids(caplog: pytest.LogCaptureFixture) -> list[str]:
    return re.findall(r"ERROR .* message (\S+) was not added, because its id is reused", caplog.text)


async def pending_numbers(engine: AsyncEngine) -> list[int]:
    rows = await SqlOutboxStore(engine).claim("relay", limit=100, lease=DAY)
    return [Order.model_validate_json(row.message.body).number for row in rows]


@asyncpg_in_full
@now_and_delayed
async def test_a_duplicate_raises_a_short_integrity_error(engine: AsyncEngine, when: dict[str, Any]) -> None:
    await add(engine, "mail-7", **when)

    with pytest.raises(IntegrityError) as raised:
        await add(engine, "mail-7", account="confidential", **when)

    (line,) = str(raised.value).splitlines()
    assert "topic 'orders'" in line
    assert "'mail-7'" in line
    assert "ignore_duplicate=True" in line
    assert "confidential" not in line
    assert raised.value.orig is not None


@servers_in_full
async def test_other_integrity_errors_are_unchanged(engine: AsyncEngine) -> None:
    async with AsyncSession(engine) as session:
        await session.execute(text("INSERT INTO booking VALUES (1)"))
        session.add(Booking(number=1))
        outbox.add(session, orders, order(1))

        with pytest.raises(IntegrityError, match="INSERT INTO booking"):
            await session.flush()


@all_connections
@pytest.mark.full
async def test_every_connection_explains_a_duplicate(engine: AsyncEngine, database: str, kind: str) -> None:
    await add(engine, "mail-7")

    with pytest.raises(Exception, match=r"'mail-7'.*ignore_duplicate=True") as raised:
        async with transaction(kind, engine, database) as second:
            await second.add(orders, order(2), id="mail-7")

    assert any(base.__name__.startswith("Integrity") for base in raised.type.__mro__)


@all_connections
async def test_an_ignored_duplicate_keeps_the_first_message(
    engine: AsyncEngine, database: str, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    for number in (1, 1, 2):
        async with transaction(kind, engine, database) as attempt:
            assert await attempt.add(orders, order(number), id="now", ignore_duplicate=True) == "now"
            await attempt.add(orders, order(10 + number), id="due", at=PAST, ignore_duplicate=True)
            await attempt.add(orders, order(20 + number), id="tomorrow", delay=DAY, ignore_duplicate=True)

    assert await pending_numbers(engine) == [1, 11]
    assert await SqlOutboxStore(engine).later() == 1
    assert reused_ids(caplog) == ["now", "due", "tomorrow"]


@asyncpg_in_full
@now_and_delayed
async def test_a_flush_that_ignores_duplicates_keeps_the_order(engine: AsyncEngine, when: dict[str, Any]) -> None:
    await add(engine, "old", **when)

    async with AsyncSession(engine) as session, session.begin():
        outbox.add(session, orders, order(2), id="a", **when)
        outbox.add(session, orders, order(3), id="b", ignore_duplicate=True, **when)
        for duplicate in ("old", "a", "b"):
            outbox.add(session, orders, order(0), id=duplicate, ignore_duplicate=True, **when)
        outbox.add(session, orders, order(4), id="c", **when)

    assert await pending_numbers(engine) == [1, 2, 3, 4]


@servers_in_full
async def test_the_option_applies_only_to_its_own_message(engine: AsyncEngine) -> None:
    await add(engine, "old")

    async with AsyncSession(engine) as session:
        outbox.add(session, orders, order(2), id="new", ignore_duplicate=True)
        outbox.add(session, orders, order(3), id="old")

        with pytest.raises(IntegrityError, match="ignore_duplicate"):
            await session.commit()

    assert await sent(engine) == ["old"]


@server_connections
@pytest.mark.full
async def test_a_concurrent_duplicate_is_ignored(engine: AsyncEngine, database: str, kind: str) -> None:
    async def add_again() -> None:
        async with transaction(kind, engine, database) as second:
            await second.add(orders, order(2, "other key"), id="mail-7", ignore_duplicate=True)

    async with transaction(kind, engine, database) as first:
        await first.add(orders, order(1), id="mail-7", ignore_duplicate=True)
        adding = asyncio.create_task(add_again())
        await wait_for_blocked(engine)
    await adding

    assert await pending_numbers(engine) == [1]


class Cancelled(BaseModel):
    number: int


@all_connections
async def test_another_type_with_a_pending_id_is_not_ignored(engine: AsyncEngine, database: str, kind: str) -> None:
    cancellations = Topic(orders.name, Cancelled)
    for when in ({}, {"delay": DAY}):
        await add(engine, "order-2", **when)

        with pytest.raises(InvalidMessage, match=r"order-2.*another type"):
            async with transaction(kind, engine, database) as second:
                await second.add(cancellations, Cancelled(number=2), id="order-2", ignore_duplicate=True, **when)


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
async def test_keys_and_decrypted_bodies_are_compared(engine: AsyncEngine, caplog: pytest.LogCaptureFixture) -> None:
    keyring = Keyring({"a": b"k" * 32})
    topic = Topic("payments", Order, encryption=keyring)
    with_key = Topic("payments", Order, encryption=keyring, key=lambda order: order.account)
    rotated = Topic("payments", Order, encryption=Keyring({"b": b"b" * 32}))

    async with AsyncSession(engine) as session, session.begin():
        for name, second, number in [("same", topic, 1), ("body", topic, 2), ("key", with_key, 1), ("old", rotated, 1)]:
            outbox.add(session, topic, order(1), id=name, ignore_duplicate=True)
            outbox.add(session, second, order(number), id=name, ignore_duplicate=True)

    assert reused_ids(caplog) == ["body", "key"]
    assert "message old was skipped as a duplicate, but cannot be compared" in caplog.text


def test_the_comparison_works_with_any_row_factory(sync_engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    with sync_engine.begin() as connection:
        driver: Any = connection.connection.driver_connection
        if connection.dialect.name == "mysql":
            driver.cursorclass = DictCursor
        else:
            driver.row_factory = scalar_row if isinstance(driver, psycopg.Connection) else lambda _, row: row[0]

        for number in (1, 1, 2):
            outbox.insert(driver, orders, order(number), id="payment-7", ignore_duplicate=True)

    assert reused_ids(caplog) == ["payment-7"]


@pytest.mark.parametrize("database", ["psycopg"], indirect=True)
async def test_a_message_is_added_if_the_first_is_sent_before_the_comparison(
    engine: AsyncEngine, database: str
) -> None:
    kinds = ("AsyncSession", "dbapi", "async psycopg", "asyncpg")
    for kind in kinds:
        await add(engine, kind)

    # Like a relay, the trigger removes the oldest row right after an INSERT was skipped
    async with engine.begin() as connection:
        await connection.exec_driver_sql("""
            CREATE FUNCTION send() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                DELETE FROM reliamq_outbox
                WHERE position = (SELECT min(position) FROM reliamq_outbox) AND NOT EXISTS (TABLE added);
                RETURN NULL;
            END $$;
            CREATE TRIGGER send AFTER INSERT ON reliamq_outbox REFERENCING NEW TABLE AS added EXECUTE FUNCTION send()
        """)

    for kind in kinds:
        async with transaction(kind, engine, database) as second:
            await second.add(orders, order(2), id=kind, ignore_duplicate=True)

    assert await pending_numbers(engine) == [2] * len(kinds)
