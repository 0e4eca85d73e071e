"""Many delayed messages, with several relays, cancellations and kills."""

from __future__ import annotations

import random
import signal
import sys
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any
from zoneinfo import ZoneInfo

import anyio
import pytest
from sqlalchemy import event, insert
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import outbox
from reliamq.outbox import SqlOutboxStore
from reliamq.outbox.delayed import BATCH
from reliamq.outbox.table import columns_of, outbox_tables
from reliamq.settings import DEFAULT_TABLES
from reliamq.spi import Message
from tests.support.outbox import Recorder, every_driver, orders, relaying
from tests.support.waiting import eventually

from .conftest import DAY, HOUR, PAST, DatabaseClock, order, sent

pytestmark = pytest.mark.anyio
BERLIN = ZoneInfo("Europe/Berlin")
EVENING = datetime(2031, 3, 29, 22, tzinfo=BERLIN).astimezone(UTC)
STEP = timedelta(minutes=15)
STEPS = 28
KEYS = 37
"""The simulated night lasts seven hours, and includes the change to daylight saving time."""
KILLED_RELAY = """
import os, sys, anyio
from sqlalchemy import event
from reliamq.database import open_engine
from reliamq.outbox import Relay, SqlOutboxStore
from tests.support.outbox import Recorder

def die(connection, cursor, statement, *_):
    if statement.startswith(sys.argv[2]) and "reliamq_outbox_later" in statement:
        os.kill(os.getpid(), 9)

async def main():
    async with open_engine(sys.argv[1]) as engine:
        event.listen(engine.sync_engine, "after_cursor_execute", die)
        await Relay(SqlOutboxStore(engine), Recorder()).run(anyio.Event())

anyio.run(main)
"""


class Workload:
    """Tracks when each message is due, when it was sent, and whether it was cancelled."""

    def __init__(self, clock: DatabaseClock, count: int) -> None:
        self.clock = clock
        self.random = random.Random(count)
        seconds = self.random.sample(range(int((STEP * STEPS).total_seconds())), count)
        self.due = {str(number): EVENING + timedelta(seconds=offset + 0.5) for number, offset in enumerate(seconds)}
        self.sent: list[tuple[str, float]] = []
        self.cancelled: set[str] = set()

    def record(self, message: Message) -> None:
        self.sent.append((message.id, self.clock.now))

    async def add(self, engine: AsyncEngine) -> None:
        async with AsyncSession(engine) as session, session.begin():
            for id, due in self.due.items():
                outbox.add(session, orders, order(int(id), str(int(id) % KEYS)), id=id, at=due.astimezone(BERLIN))

    async def step(self, engine: AsyncEngine, now: datetime) -> None:
        """Move the clock, cancel some of the messages that become due, and wait for the others."""
        ids = [id for id, due in self.due.items() if now - STEP < due <= now]
        chosen = self.random.sample(ids, len(ids) // 10)
        async with anyio.create_task_group() as tasks:
            for part in range(3):
                tasks.start_soon(self._cancel, engine, chosen[part::3])
            await anyio.sleep(self.random.uniform(0, 0.02))
            await self.clock.set(now)
        await eventually(partial(self._are_sent, set(ids) - self.cancelled))

    async def _cancel(self, engine: AsyncEngine, ids: list[str]) -> None:
        for id in ids:
            async with AsyncSession(engine) as session:
                if await outbox.cancel(session, orders, id) and self.random.random() < 0.8:
                    await session.commit()
                    self.cancelled.add(id)

    async def _are_sent(self, ids: set[str]) -> bool:
        return ids <= {id for id, _ in self.sent}


@pytest.mark.soak
@every_driver
async def test_over_a_night_each_message_is_sent_once_at_its_time_unless_it_was_cancelled(clock: DatabaseClock) -> None:
    """O3 O8 O9"""
    workload = Workload(clock, 10_000)
    await clock.set(EVENING)
    async with clock.open() as engine, clock.open() as first, clock.open() as second:
        await workload.add(engine)
        lease = DAY.total_seconds()  # or each jump of the clock would end it
        async with (
            relaying(SqlOutboxStore(first), Recorder(workload.record), lease=lease),
            relaying(SqlOutboxStore(second), Recorder(workload.record), lease=lease),
        ):
            for step in range(1, STEPS + 1):
                await workload.step(engine, EVENING + step * STEP)
        assert await sent(engine) == []

    assert (EVENING + STEPS * STEP).astimezone(BERLIN).isoformat() == "2031-03-30T06:00:00+02:00"
    assert workload.cancelled
    assert sorted(id for id, _ in workload.sent) == sorted(workload.due.keys() - workload.cancelled)
    assert all(0 <= at - workload.due[id].timestamp() < STEP.total_seconds() for id, at in workload.sent)
    for key in range(KEYS):
        times = [workload.due[id] for id, _ in workload.sent if int(id) % KEYS == key]
        assert times == sorted(times)


@pytest.mark.soak
@pytest.mark.parametrize("statement", ["INSERT", "DELETE"])
async def test_a_relay_that_is_killed_while_releasing_due_messages_causes_no_loss_or_duplicate(
    engine: AsyncEngine, database: str, statement: str
) -> None:
    """O4"""
    async with AsyncSession(engine) as session, session.begin():
        ids = outbox.add_all(session, orders, map(order, range(300)), at=PAST)

    killed = await anyio.run_process([sys.executable, "-c", KILLED_RELAY, database, statement], check=False)

    assert killed.returncode == -signal.SIGKILL, killed.stderr
    recorder = Recorder()

    async def all_are_sent() -> bool:
        return (await SqlOutboxStore(engine).status()).waiting == 0

    async with relaying(SqlOutboxStore(engine), recorder):
        await eventually(all_are_sent)
    assert [message.id for message in recorder.stored] == ids


class ReadCounter:
    """Counts the rows, or on SQLite the instructions, that a database needs for an engine's transactions."""

    READ = {  # noqa: RUF012  # a constant
        "postgresql": "SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE relname ~ 'outbox_later'",
        "mysql": "SHOW SESSION STATUS "
        "WHERE variable_name IN ('HANDLER_READ_KEY', 'HANDLER_READ_NEXT', 'HANDLER_READ_RND_NEXT')",
    }

    def __init__(self, engine: AsyncEngine) -> None:
        self.total = self._instructions = 0
        event.listen(engine.sync_engine, "before_cursor_execute", partial(self._count, -1))
        event.listen(engine.sync_engine, "after_cursor_execute", partial(self._count, 1))

    def _count(self, sign: int, connection: Any, _: object, statement: str, *__: object) -> None:
        if "outbox_later" not in statement:
            return
        if connection.dialect.name == "sqlite":
            connection.connection.run_async(lambda driver: driver.set_progress_handler(self._tick, 100))
            self.total += sign * self._instructions
            return
        cursor = connection.connection.cursor()
        cursor.execute(self.READ[connection.dialect.name])
        self.total += sign * sum(int(row[-1]) for row in cursor.fetchall())
        cursor.close()

    def _tick(self) -> None:
        self._instructions += 1


async def fill(engine: AsyncEngine, numbers: range, at: datetime) -> None:
    row = columns_of(orders.message(order(1))) | {"due_at": at.timestamp()}
    rows = [row | {"message_id": str(number), "key": str(number % KEYS).encode()} for number in numbers]
    async with engine.begin() as connection:
        await connection.execute(insert(outbox_tables(DEFAULT_TABLES).later), rows)


@pytest.mark.soak
@pytest.mark.parametrize("others_are_due", [False, True], ids=["tomorrow", "all at once"])
async def test_releasing_due_messages_costs_no_more_with_100_000_rows_than_with_10_000(
    engine: AsyncEngine, others_are_due: bool
) -> None:
    """O6"""
    store = SqlOutboxStore(engine)
    reads = ReadCounter(engine)
    costs = []
    for others in (range(10_000), range(10_000, 100_000)):
        await fill(engine, others, PAST + HOUR if others_are_due else datetime.now(UTC) + DAY)
        await fill(engine, range(-others.stop, -others.stop + 4 * BATCH), PAST)
        before = reads.total
        for _ in range(4):
            rows = await store.claim("relay", limit=10 * BATCH, lease=DAY)
            assert len(rows) == BATCH
            await store.settle("relay", confirmed=rows, rejected=())
        costs.append(reads.total - before)

    assert 0 < costs[1] <= 1.5 * costs[0]
