"""Batches on each broker, in processes that are killed."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from reliamq import Reliamq, Settings
from tests import ROOT
from tests.support.broker_app import Broker, Order, publish
from tests.support.tenants import sql
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
POISON = 250
KILL_POINTS = ("after_commit 300", "before_commit 700", "after_commit 1200")
"""One kill per 500 messages: while the failed batch is retried singly, and before and after a batch commits."""


async def check_batches(url: str, folder: Path, topic: str, kill_points: tuple[str, ...]) -> None:
    database = f"sqlite:///{folder}/database.db"
    app = Reliamq(Settings(broker=url, database=database))
    orders = app.topic(topic, Order, key=lambda order: order.account, groups=["g"])
    lease = "30s" if kill_points == ("never",) else "3s"
    variables = {"RELIAMQ_BROKER": url, "RELIAMQ_DATABASE": database, "RELIAMQ_WORKER__LEASE": lease}
    variables |= {"SERVICE_TOPIC": topic, "PYTHONPATH": os.pathsep.join([str(ROOT), *sys.path])}
    command = [sys.executable, "-m", "reliamq.cli.worker_process", "tests.backends.all.batching:app"]
    await sql(database, "CREATE TABLE booked (number)")

    def start(kill_point: str) -> subprocess.Popen[bytes]:
        with (folder / "log").open("ab") as log, (folder / "calls").open("ab") as calls:
            environment = os.environ | variables | {"SERVICE_DIES": kill_point}
            return subprocess.Popen(command, cwd=folder, env=environment, stdout=calls, stderr=log)

    async def is_drained() -> bool:
        return [group.unfinished for group in (await app.status()).groups or ()] == [0]

    async def work(kill_point: str) -> None:
        """Run a worker until it dies, or else until all messages are finished."""
        worker = start(kill_point)
        try:
            await eventually(is_drained if kill_point == "never" else lambda: worker.poll() == -signal.SIGKILL, 120)
        finally:
            worker.terminate()
            worker.wait(TIMEOUT_SECONDS)

    async with app:
        for index, kill_point in enumerate(kill_points):
            await publish(app, topic, range(500 * index, 500 * (index + 1)), 7)
            for next_kill_point in dict.fromkeys((kill_point, "never")):
                await work(next_kill_point)
        async with app.dead_letters() as queue:
            letters = await queue.list(topic=topic)

    booked = await sql(database, "SELECT number FROM booked ORDER BY rowid")
    expected = [number for number in range(500 * len(kill_points)) if number != POISON]
    assert sorted(booked, key=lambda number: number % 7) == sorted(expected, key=lambda number: number % 7)
    assert [orders.decode(letter.message).number for letter in letters] == [POISON]
    assert max(map(int, (folder / "calls").read_text().split())) > 100


@pytest.mark.full
async def test_a_poison_message_in_a_batch_is_dead_lettered_and_the_others_have_one_effect_each(tmp_path: Path) -> None:
    """C3 C5 I1"""
    await check_batches(f"embedded:///{tmp_path}/broker.db", tmp_path, "orders", ("never",))


@pytest.mark.soak
async def test_batches_survive_kills_on_the_embedded_broker(tmp_path: Path) -> None:
    """C2 C4"""
    await check_batches(f"embedded:///{tmp_path}/broker.db", tmp_path, "orders", KILL_POINTS)


@pytest.mark.soak
async def test_batches_survive_kills_on_each_broker(short_timeout_broker: Broker, tmp_path: Path, topic: str) -> None:
    """C2 C4"""
    await check_batches(short_timeout_broker.url_with(partitions=2), tmp_path, topic, KILL_POINTS)
