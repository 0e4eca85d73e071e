"""Cancelling a delayed message while other transactions reschedule it."""

from __future__ import annotations

import asyncio

import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import outbox
from tests.support.connections import server_connections, transaction, wait_for_blocked
from tests.support.outbox import orders

from .conftest import DAY, PAST, add, cancel, execute, only_postgresql, order, sent

pytestmark = [pytest.mark.anyio, pytest.mark.full]


@server_connections
@pytest.mark.parametrize("waits_from", ["the cancel", "the add"])
async def test_cancel_finds_a_message_that_is_being_rescheduled(
    engine: AsyncEngine, database: str, kind: str, waits_from: str
) -> None:
    async def cancel_concurrently() -> bool:
        async with transaction(kind, engine, database) as second:
            return await second.cancel(orders, "reminder")

    await add(engine, "reminder", delay=DAY)

    async with transaction(kind, engine, database) as first:
        assert await first.cancel(orders, "reminder")
        if waits_from == "the add":
            await first.add(orders, order(1), id="reminder", at=PAST)

        cancelling = asyncio.create_task(cancel_concurrently())
        await wait_for_blocked(engine)

        if waits_from == "the cancel":
            await first.add(orders, order(1), id="reminder", at=PAST)

    assert await cancelling
    assert await sent(engine) == []


@server_connections
async def test_concurrent_reschedules_leave_one_message(engine: AsyncEngine, database: str, kind: str) -> None:
    async def reschedule(number: int) -> None:
        async with transaction(kind, engine, database) as other:
            message_id = "reminder" if await other.cancel(orders, "reminder") else f"reminder-{number}"
            await other.add(orders, order(number), id=message_id, at=PAST)

    await add(engine, "reminder", delay=DAY)

    async with transaction(kind, engine, database) as first:
        assert await first.cancel(orders, "reminder")
        others = asyncio.gather(*map(reschedule, range(3)))
        await wait_for_blocked(engine, 3)
        await first.add(orders, order(1), id="reminder", at=PAST)
    await others

    assert await sent(engine) == ["reminder"]


@only_postgresql
async def test_repeatable_read_fails_instead_of_missing_a_rescheduled_message(engine: AsyncEngine) -> None:
    await add(engine, "reminder", delay=DAY)

    async with AsyncSession(engine.execution_options(isolation_level="REPEATABLE READ")) as session:
        await session.execute(text("SELECT 1"))
        assert await cancel(engine, "reminder")
        await add(engine, "reminder", at=PAST)

        with pytest.raises(DBAPIError, match="could not serialize"):
            await outbox.cancel(session, orders, "reminder")


@only_postgresql
async def test_cancel_returns_if_a_visible_row_cannot_be_deleted(engine: AsyncEngine) -> None:
    await add(engine, "reminder", delay=DAY)
    await execute(engine, "CREATE RULE keep AS ON DELETE TO reliamq_outbox_later DO INSTEAD NOTHING")

    assert not await cancel(engine, "reminder")
