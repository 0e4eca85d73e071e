"""A worker that is blocked by hung synchronous handlers fails liveness, and is restarted."""

from __future__ import annotations

import signal
import subprocess
import threading
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from reliamq import Reliamq
from tests.integrations.cli import RELIAMQ
from tests.support.local_app import Order, working
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.anyio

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
def release(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """The event for which hung handlers wait. Threads count as hung at once."""
    monkeypatch.setattr("reliamq.consuming.hung_threads.GRACE_SECONDS", 0.0)
    event = threading.Event()
    yield event
    event.set()


@pytest.mark.parametrize(
    ("effects", "limit", "value"),
    [
        ("transaction", "reliamq.app.worker.STALL_TIMEOUT", 0.5),
        ("transaction", "reliamq.consuming.hung_threads.MAX_TRANSACTION_SECONDS", 0.5),
        ("repeatable", "reliamq.consuming.hung_threads.MAX_THREADS", 2),
    ],
)
async def test_a_worker_is_not_live_while_hung_threads_block_it(
    app: Reliamq, release: threading.Event, monkeypatch: pytest.MonkeyPatch, effects: Any, limit: str, value: float
) -> None:
    monkeypatch.setattr(limit, value)
    orders = app.topic("orders", Order)
    handled: set[int] = set()

    @app.handler(orders, group="g", effects=effects, timeout=timedelta(seconds=0.2))
    def handle(order: Order) -> None:
        release.wait()
        handled.add(order.number)

    async with working(app):
        for number in range(2):
            await orders.publish(Order(number=number))
        await eventually(lambda: not app.health().live)
        assert "synchronous handlers hang" in app.health().not_live[0]

        release.set()
        await eventually(lambda: app.health().live and handled == {0, 1})


async def test_a_hung_thread_without_a_transaction_does_not_fail_liveness(
    app: Reliamq, release: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq.app.worker.STALL_TIMEOUT", 1.5)
    orders = app.topic("orders", Order)

    @app.handler(orders, group="g", effects="repeatable", timeout=timedelta(seconds=0.2))
    def handle(order: Order) -> None:
        release.wait()

    async with working(app):
        await orders.publish(Order(number=1))
        await eventually(lambda: "none was finished for" in str(app.health().not_ready), seconds=30)
        assert app.health().live


def test_the_supervisor_replaces_a_worker_that_a_hung_thread_blocks(tmp_path: Path) -> None:
    (tmp_path / "service.py").write_text(SERVICE)
    (tmp_path / "reliamq.toml").write_text(SETTINGS)
    (tmp_path / "orders.ndjson").write_text('{"number": 1}\n{"number": 2}\n')
    publish = [*RELIAMQ, "publish", "orders", "--file", "orders.ndjson", "--app", "service:app"]
    subprocess.run(publish, cwd=tmp_path, check=True, capture_output=True)

    with (tmp_path / "log").open("wb") as log:
        supervisor = subprocess.Popen([*RELIAMQ, "run", "service:app"], cwd=tmp_path, stdout=log, stderr=log)
    try:
        wait_until(lambda: len(list(tmp_path.glob("handled-*"))) == 2)
    finally:
        supervisor.send_signal(signal.SIGTERM)
        supervisor.wait(30)

    assert "the worker stops so that it is restarted" in (tmp_path / "log").read_text()
