"""The virtual clock, on which the simulation and the tests of timeouts rely."""

import asyncio
import sqlite3
import time

import anyio
import pytest
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from reliamq import Reliamq
from reliamq.database import open_engine
from reliamq.settings import Settings
from tests.support.local_app import Order, working
from tests.support.memory_log import MemoryBroker
from tests.support.tiers import full
from tests.support.virtual_time import use_virtual_time
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
DAY = 86_400


def test_the_clocks_jump_to_the_next_timer_and_are_restored_afterwards() -> None:
    started = time.monotonic()
    with use_virtual_time(start=0):
        asyncio.run(asyncio.sleep(DAY))
        assert time.time() == pytest.approx(DAY, abs=0.1)

    assert 0 <= time.monotonic() - started < DAY


@pytest.mark.usefixtures("virtual_time")
async def test_the_clock_stands_still_while_a_worker_thread_is_busy() -> None:
    with anyio.fail_after(0.01):
        await anyio.to_thread.run_sync(time.sleep, 0.05)
        await asyncio.to_thread(time.sleep, 0.05)


@pytest.mark.usefixtures("virtual_time")
async def test_the_clock_stands_still_while_sqlalchemy_sets_the_isolation_level() -> None:
    class SlowConnection(sqlite3.Connection):
        def __setattr__(self, name, value):
            time.sleep(0.05)
            super().__setattr__(name, value)

    engine = create_async_engine("sqlite+aiosqlite://", connect_args={"factory": SlowConnection})
    async with engine.connect() as connection:
        with anyio.move_on_after(0.01) as timeout:
            await connection.execution_options(isolation_level="AUTOCOMMIT")
    await engine.dispose()

    assert not timeout.cancelled_caught


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("broker", ["memory log", *full("embedded")])
async def test_the_clock_advances_while_a_transaction_waits_for_a_sleeping_one(broker, tmp_path) -> None:
    settings = Settings(broker=f"embedded:///{tmp_path}/broker.db", database=f"sqlite:///{tmp_path}/database.db")
    app = Reliamq(settings, backend=MemoryBroker().backend() if broker == "memory log" else None)
    orders = app.topic("orders", Order)
    finished_at = []

    @app.handler(orders, group="billing", effects="transaction")
    async def bill(order: Order, session: AsyncSession) -> None:
        await anyio.sleep(5)
        finished_at.append(time.monotonic())

    async with working(app):
        for number in range(3):
            await orders.publish(Order(number=number))
        await eventually(lambda: len(finished_at) == 3)

    assert finished_at[-1] - finished_at[0] == pytest.approx(10, abs=0.1)


@pytest.mark.usefixtures("virtual_time")
async def test_the_clock_advances_while_the_first_writer_in_the_queue_waits_for_sqlite(tmp_path) -> None:
    async def write() -> None:
        async with open_engine(url) as other, other.begin() as connection:
            await connection.exec_driver_sql("INSERT INTO orders VALUES (1)")

    url = f"sqlite:///{tmp_path}/database.db"
    started = time.monotonic()
    async with open_engine(url) as engine, anyio.create_task_group() as tasks, engine.begin() as holder:
        await holder.exec_driver_sql("CREATE TABLE orders (number)")
        (tmp_path / "database.db-lock").unlink()  # as if this transaction had overtaken the queue after a timeout
        tasks.start_soon(write)
        await anyio.sleep(5)

    assert time.monotonic() - started == pytest.approx(5, abs=0.1)
