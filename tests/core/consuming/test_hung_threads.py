"""A worker that is blocked by hung synchronous handlers fails liveness, and is restarted."""

from __future__ import annotations

import asyncio
import signal
import subprocess
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest

from reliamq import Backoff, Reliamq
from reliamq.consuming.hung_threads import GRACE_SECONDS, MAX_THREADS, MAX_TRANSACTION_SECONDS, HungThreads
from reliamq.consuming.time_limit import TimeLimit
from reliamq.handlers.repeatable import THREADS
from tests.integrations.cli import RELIAMQ
from tests.support.local_app import Order, working
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS, TIMEOUT_SECONDS
from tests.support.virtual_time import ThreadEvent
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.anyio

EVERY_SECOND = Backoff(attempts=100, factor=1)  # during a long delay, a worker counts as idle instead of stalled
AFTER_A_MINUTE = Backoff(first=timedelta(minutes=1))

SERVICE = """
import threading
from datetime import timedelta
from pathlib import Path

from pydantic import BaseModel
from sqlalchemy.orm import Session

import reliamq.app.worker
import reliamq.consuming.hung_threads
from reliamq import Reliamq

reliamq.app.worker.STALL_TIMEOUT = 0.5
reliamq.consuming.hung_threads.GRACE_SECONDS = 0.5

class Order(BaseModel):
    number: int

app = Reliamq()
orders = app.topic("orders", Order)

@app.handler(orders, group="g", effects="transaction", timeout=timedelta(seconds=0.5))
def handle(order: Order, session: Session) -> None:
    if not Path("hung").exists():
        Path("hung").touch()
        threading.Event().wait()
    Path(f"handled-{order.number}").touch()
"""
SETTINGS = 'broker = "embedded:///broker.db"\ndatabase = "sqlite:///database.db"\n[worker]\nstop_deadline = 1.0\n'


@pytest.fixture
def release(virtual_time: None) -> Iterator[ThreadEvent]:
    """The event for which hung handlers wait."""
    event = ThreadEvent()
    yield event
    event.set()


@pytest.mark.parametrize(
    ("effects", "count", "retry"),
    [("transaction", 1, EVERY_SECOND), pytest.param("repeatable", MAX_THREADS, AFTER_A_MINUTE, marks=pytest.mark.full)],
)
async def test_a_worker_is_not_live_while_hung_threads_block_it(
    sql_app: Reliamq, release: ThreadEvent, effects: Any, count: int, retry: Backoff
) -> None:
    orders = sql_app.topic("orders", Order)
    handled: set[int] = set()

    @sql_app.handler(orders, group="g", effects=effects, timeout=timedelta(seconds=1), retry=retry)
    def handle(order: Order) -> None:
        release.wait()
        handled.add(order.number)

    async with working(sql_app):
        for number in range(count):
            await orders.publish(Order(number=number))
        await eventually(lambda: not sql_app.health().live)
        assert "synchronous handlers hang" in sql_app.health().not_live[0]

        release.set()
        await eventually(lambda: sql_app.health().live and handled == set(range(count)))


async def test_hung_threads_do_not_block_later_messages(app: Reliamq, release: ThreadEvent) -> None:
    orders = app.topic("orders", Order)
    handled: list[int] = []

    @app.handler(orders, group="g", effects="repeatable", timeout=timedelta(seconds=1), retry=AFTER_A_MINUTE)
    def handle(order: Order) -> None:
        if order.number < THREADS:
            release.wait()
        handled.append(order.number)

    async with working(app):
        for number in range(THREADS + 1):
            await orders.publish(Order(number=number))
        await eventually(lambda: handled)

        assert handled == [THREADS]


@pytest.mark.full
async def test_a_hung_thread_without_a_transaction_does_not_fail_liveness(app: Reliamq, release: ThreadEvent) -> None:
    orders = app.topic("orders", Order)

    @app.handler(orders, group="g", effects="repeatable", timeout=timedelta(seconds=3), retry=EVERY_SECOND)
    def handle(order: Order) -> None:
        release.wait()

    async with working(app):
        await orders.publish(Order(number=1))
        await eventually(lambda: "none was finished for" in str(app.health().not_ready))
        await anyio.sleep(GRACE_SECONDS)
        assert app.health().live


@pytest.mark.usefixtures("virtual_time")
async def test_a_hung_transaction_eventually_requires_a_restart_even_if_other_messages_progress() -> None:
    threads = HungThreads()
    limit = TimeLimit(asyncio.current_task())
    limit.thread_effects = "transaction"
    threads.add(limit)

    await anyio.sleep(MAX_TRANSACTION_SECONDS - 1)
    assert threads.restart_reason(is_stalled=False) is None

    await anyio.sleep(2)
    assert "synchronous handlers hang" in threads.restart_reason(is_stalled=False)

    limit.thread_effects = ""  # the thread has ended
    assert threads.restart_reason(is_stalled=False) is None


@pytest.mark.full
def test_the_supervisor_replaces_a_worker_that_a_hung_thread_blocks(tmp_path: Path) -> None:
    (tmp_path / "service.py").write_text(SERVICE)
    (tmp_path / "reliamq.toml").write_text(SETTINGS)
    (tmp_path / "orders.ndjson").write_text('{"number": 1}\n{"number": 2}\n')
    publish = [*RELIAMQ, "publish", "orders", "--file", "orders.ndjson", "--app", "service:app"]
    subprocess.run(publish, cwd=tmp_path, check=True, capture_output=True)

    with (tmp_path / "log").open("wb") as log:
        supervisor = subprocess.Popen([*RELIAMQ, "run", "service:app"], cwd=tmp_path, stdout=log, stderr=log)
    try:
        wait_until(lambda: len(list(tmp_path.glob("handled-*"))) == 2, PROGRAM_TIMEOUT_SECONDS)
    finally:
        supervisor.send_signal(signal.SIGTERM)
        supervisor.wait(TIMEOUT_SECONDS)

    assert "the worker stops so that it is restarted" in (tmp_path / "log").read_text()
