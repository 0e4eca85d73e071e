"""The rows of unused locks are deleted, and nothing else in their table is (I4)."""

import time
from datetime import timedelta

import pytest
from sqlalchemy import insert, select

from reliamq import idempotency
from reliamq.idempotency import SqlLock

from .conftest import every_driver

pytestmark = pytest.mark.anyio
LOCKS = idempotency.metadata.tables["reliamq_lock"]
TIMES = {"lease": timedelta(minutes=1), "wait": timedelta(0)}
LAST_MONTH = time.time() - 30 * 86_400
OLD_TOKEN = int(LAST_MONTH * 1000)


def row(name, token=OLD_TOKEN, until=0.0):
    return {"name": name, "token": token, "until": until}


@every_driver
async def test_only_unused_locks_are_deleted_and_their_tokens_keep_increasing(engine):
    unused = [row("crashed", until=LAST_MONTH), *[row(f"order-{number}") for number in range(150)]]
    kept = [
        row("held for a month", until=time.time() + 3600),
        row("released today", token=int(time.time() * 1000)),
        row("reliamq-pause/billing", 0, LAST_MONTH),
        row("reliamq-checkpoint/outbox-id", 7),
        row("reliamq-rate/billing/0", 0, LAST_MONTH),
    ]
    async with engine.begin() as connection:
        await connection.execute(insert(LOCKS), unused + kept)

    locks = SqlLock(engine)
    for _ in range(2):
        async with locks.hold("released today", **TIMES):
            pass

    async with engine.connect() as connection:
        assert set(await connection.scalars(select(LOCKS.c.name))) == {values["name"] for values in kept}
    async with locks.hold("order-1", **TIMES) as token:
        assert token.value > OLD_TOKEN


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
async def test_a_failed_deletion_does_not_fail_the_block(engine, caplog):
    async with engine.begin() as connection:
        await connection.execute(insert(LOCKS), row("unused"))
        await connection.exec_driver_sql(
            "CREATE TRIGGER refuse BEFORE DELETE ON reliamq_lock BEGIN SELECT raise(ABORT, 'refused'); END"
        )

    async with SqlLock(engine).hold("report", **TIMES):
        pass

    assert "cannot delete the rows of unused locks" in caplog.text
