"""The prover's tables: effects are numbered in commit order, and cleanup leaves other data alone."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

import pytest
from sqlalchemy import event, insert, select, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import outbox
from reliamq.cli.proving.plan import Plan
from reliamq.cli.proving.roles import _remaining_orders
from reliamq.cli.proving.scenario import (
    Order,
    PlannedOrder,
    accounts,
    effects,
    order_topic,
    orders,
    place,
    record_effect,
    remove_unsent,
    tables,
)
from reliamq.database import open_engine, open_sync_engine
from reliamq.outbox import OutboxMessage
from reliamq.spi import ConfigurationError, Delivery, Message
from tests.support.databases import KINDS, database_url
from tests.support.waiting import wait_until


def test_effects_are_numbered_in_commit_order(postgresql_url: str) -> None:
    """The next message of the same key tries to commit while the first effect is being written."""
    with open_sync_engine(postgresql_url) as engine:
        tables.create_all(engine)
        with engine.begin() as connection:
            connection.execute(insert(accounts).values(name="ada"))
        committed: list[int] = []

        def apply(number: int) -> None:
            order = Order(order=number, account="ada", amount=1, number=number)
            delivery = Delivery(
                Message("prove", b"", f"m{number}", "Order", "tests", datetime.now(UTC)), "accounting", "", number
            )
            with Session(engine) as session, session.begin():
                record_effect(session, order, delivery)
                committed.append(number)  # while the account is locked: after the commit the other may be faster

        second = threading.Thread(target=apply, args=[2])

        def overtake(*_: object) -> None:
            """After the first statement of the first effect."""
            if not second.ident:
                second.start()
                second.join(1)

        event.listen(engine, "after_cursor_execute", overtake)
        apply(1)
        second.join()

        with Session(engine) as session:
            assert list(session.scalars(select(effects.c.number).order_by(effects.c.place))) == committed


def test_a_restarted_application_does_not_repeat_an_order_whose_commit_is_still_running(
    postgresql_url: str, tmp_path: Path
) -> None:
    plan = Plan("", postgresql_url, tmp_path, "prove-1", 2, 1, {"application": 1}, 1, 1, 0, 60)
    blocked = text("SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'")

    with open_sync_engine(postgresql_url) as engine, ThreadPoolExecutor(1) as threads:
        tables.create_all(engine)
        with engine.begin() as connection:
            connection.execute(insert(accounts).values(name="account-0"))

        def is_blocked() -> bool:
            with engine.connect() as connection:
                return connection.scalar(blocked) is not None

        with Session(engine) as predecessor, predecessor.begin():
            place(predecessor, "m0", PlannedOrder(0, "account-0", None))
            remaining = threads.submit(lambda: [planned.order for planned in _remaining_orders(engine, 0, plan)])
            wait_until(lambda: remaining.done() or is_blocked())

        assert remaining.result() == [1]


@pytest.mark.anyio
@pytest.mark.parametrize("driver", KINDS)
async def test_cleanup_removes_only_the_outbox_rows_of_an_interrupted_run(
    request: pytest.FixtureRequest, tmp_path: Path, driver: str
) -> None:
    order = Order(order=1, account="ada", amount=1, number=1)
    topic = order_topic("prove-1")
    async with open_engine(database_url(request, driver, tmp_path)) as engine:
        await outbox.create_tables_async(engine)
        await remove_unsent(engine)  # as in the first run on this database
        async with AsyncSession(engine) as session, session.begin():
            leftover, unrelated = (outbox.add(session, topic, order) for _ in range(2))
            await session.execute(
                insert(orders).values(order=1, message_id=leftover, account="ada", number=1, amount=1)
            )

        await remove_unsent(engine)

        async with AsyncSession(engine) as session:
            assert list(await session.scalars(select(OutboxMessage.message_id))) == [unrelated]


@pytest.mark.anyio
async def test_a_table_of_another_application_is_not_replaced(tmp_path: Path) -> None:
    async with open_engine(f"sqlite:///{tmp_path}/theirs.db") as engine:
        async with engine.begin() as connection:
            await connection.execute(text("CREATE TABLE prove_accounts (name TEXT, owner TEXT)"))

        with pytest.raises(ConfigurationError, match="prove_accounts of another application"):
            await remove_unsent(engine)
