"""A flush of a single message bypasses the ORM's unit of work, and the application cannot tell."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from typing import Any

import anyio
import pytest
from sqlalchemy import Engine, event, func, insert, inspect, select, text
from sqlalchemy.exc import IntegrityError, PendingRollbackError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session, UOWTransaction

from reliamq import outbox
from reliamq.outbox import OutboxMessage
from tests.support.outbox import Booking, Order, orders, unordered

pytestmark = pytest.mark.anyio
on_sqlite = pytest.mark.parametrize("database", ["sqlite"], indirect=True)
ORDER = Order(account="a", number=1)


def ids(session: Session) -> Sequence[str]:
    return session.scalars(select(OutboxMessage.message_id).order_by(OutboxMessage.position)).all()


def test_both_ways_write_the_same_row(sync_engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    units: list[object] = []
    execute = UOWTransaction.execute
    monkeypatch.setattr(UOWTransaction, "execute", lambda unit: units.append(execute(unit)))
    varying = {"position", "message_id", "time", "created_at"}
    columns = [column for column in OutboxMessage.__table__.c if column.name not in varying]

    with Session(sync_engine) as session:
        outbox.add(session, orders, ORDER, headers={"h": "ü"})
        session.flush()
        assert not session.new
        assert not units or sys.implementation.name != "cpython"

        session.add(Booking(number=1))
        outbox.add(session, orders, ORDER, headers={"h": "ü"})
        session.flush()
        direct, by_unit = session.execute(select(*columns)).all()

    assert units
    assert direct == by_unit


@on_sqlite
def test_an_autoflush_writes_the_row_and_an_expunged_row_is_not_written(sync_engine: Engine) -> None:
    with Session(sync_engine) as session:
        outbox.add(session, orders, ORDER)
        session.expunge_all()
        kept = outbox.add(session, unordered, ORDER)

        assert ids(session) == [kept]


@pytest.mark.parametrize("how", ["flush", "commit"])
def test_a_caught_error_does_not_let_the_business_change_commit_alone(sync_engine: Engine, how: str) -> None:
    with Session(sync_engine) as session:
        outbox.add(session, orders, ORDER, id="one")
        session.commit()

        session.execute(insert(Booking).values(number=1))
        outbox.add(session, orders, ORDER, id="one")
        with pytest.raises(IntegrityError, match="already pending"):
            getattr(session, how)()
        with pytest.raises(PendingRollbackError):
            session.commit()

        session.rollback()
        session.commit()
        assert ids(session) == ["one"]
        assert session.scalar(select(func.count()).select_from(Booking)) == 0


def test_an_error_in_a_savepoint_discards_only_the_savepoint(sync_engine: Engine) -> None:
    with Session(sync_engine) as session:
        outbox.add(session, orders, ORDER, id="one")
        with pytest.raises(IntegrityError), session.begin_nested():
            outbox.add(session, orders, ORDER, id="one")
        outbox.add(session, orders, ORDER, id="two")
        session.commit()

        assert ids(session) == ["one", "two"]


@pytest.mark.parametrize("database", ["psycopg", "asyncpg"], indirect=True)
async def test_a_flush_that_is_cancelled_while_it_waits_for_the_key_rolls_back(engine: AsyncEngine) -> None:
    async with AsyncSession(engine) as holder, AsyncSession(engine) as waiter:
        kept = outbox.add(holder, orders, ORDER)
        await holder.flush()
        await waiter.execute(insert(Booking).values(number=1))
        outbox.add(waiter, orders, ORDER)

        flush = asyncio.create_task(waiter.flush())
        while not await holder.scalar(text("SELECT count(*) FROM pg_locks WHERE NOT granted")):
            await anyio.sleep(0.01)
        flush.cancel()
        await asyncio.wait([flush])

        assert flush.cancelled()
        assert not waiter.is_active
        await holder.commit()
        assert await holder.run_sync(ids) == [kept]


@on_sqlite
@pytest.mark.parametrize("name", ["before_flush", "after_flush"])
def test_a_flush_listener_sees_the_row(sync_engine: Engine, name: str) -> None:
    seen: list[str] = []
    with Session(sync_engine) as session:
        event.listen(session, name, lambda *_: seen.extend(row.message_id for row in session.new))
        added = outbox.add(session, orders, ORDER)
        session.commit()

    assert seen == [added]


@on_sqlite
@pytest.mark.parametrize("name", ["before_insert", "after_insert"])
def test_a_listener_of_outbox_message_sees_the_row(sync_engine: Engine, name: str) -> None:
    seen: list[str] = []

    def note(_mapper: object, _connection: object, row: OutboxMessage) -> None:
        seen.append(row.message_id)

    event.listen(OutboxMessage, name, note, propagate=True)
    try:
        with Session(sync_engine) as session:
            added = outbox.add(session, orders, ORDER)
            session.commit()
    finally:
        event.remove(OutboxMessage, name, note)

    assert seen == [added]


@on_sqlite
def test_a_row_that_the_application_holds_becomes_persistent(sync_engine: Engine) -> None:
    with Session(sync_engine) as session:
        outbox.add(session, orders, ORDER)
        (row,) = session.new
        session.flush()

        assert inspect(row).persistent
        session.refresh(row)
        assert row.position == 1


@on_sqlite
@pytest.mark.parametrize("source", ["/other", func.lower("/OTHER")], ids=["value", "expression"])
def test_a_change_to_the_pending_row_is_written(sync_engine: Engine, source: Any) -> None:
    with Session(sync_engine) as session:
        outbox.add(session, orders, ORDER)
        next(iter(session.new)).source = source

        assert session.scalar(select(OutboxMessage.source)) == "/other"
