"""Batches on each broker, in processes that are killed."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import anyio
import pytest

from reliamq import Reliamq, Settings
from tests import ROOT
from tests.support.broker_app import Broker, Order, publish
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
POISON = 250
DEATHS = ("after_commit 300", "before_commit 700", "after_commit 1200")
"""One in each 500 messages: while those of the failed batch run singly, and before and after a batch commits."""


async def check_batches(url: str, folder: Path, topic: str, deaths: tuple[str, ...]) -> None:
    database = f"sqlite:///{folder}/database.db"
    app = Reliamq(Settings(broker=url, database=database))
    orders = app.topic(topic, Order, key=lambda order: order.account, groups=["g"])
    variables = {"RELIAMQ_BROKER": url, "RELIAMQ_DATABASE": database, "RELIAMQ_WORKER__LEASE": "3s"}
    variables |= {"SERVICE_TOPIC": topic, "PYTHONPATH": os.pathsep.join([str(ROOT), *sys.path])}
    command = [sys.executable, "-m", "reliamq.cli.worker_process", "tests.backends.all.batching:app"]
    await sql(database, "CREATE TABLE booked (number)")

    def start(death: str) -> subprocess.Popen[bytes]:
        with (folder / "log").open("ab") as log, (folder / "calls").open("ab") as calls:
            own = os.environ | variables | {"SERVICE_DIES": death}
            return subprocess.Popen(command, cwd=folder, env=own, stdout=calls, stderr=log)

    async def work(death: str) -> None:
        """Run a worker until it dies, or else until all messages are finished."""
        worker = start(death)
        try:
            if death != "never":
                await eventually(lambda: worker.poll() == -9, 120)
            with anyio.fail_after(120):
                while death == "never" and [one.unfinished for one in (await app.status()).groups or ()] != [0]:
                    await anyio.sleep(0.2)
        finally:
            worker.terminate()
            worker.wait(60)

    async with app:
        for index, death in enumerate(deaths):
            await publish(app, topic, range(500 * index, 500 * (index + 1)), 7)
            for fate in dict.fromkeys((death, "never")):
                await work(fate)
        async with app.dead_letters() as desk:
            letters = await desk.list(topic=topic)

    booked = await sql(database, "SELECT number FROM booked ORDER BY rowid")
    wanted = [number for number in range(500 * len(deaths)) if number != POISON]
    assert sorted(booked, key=lambda number: number % 7) == sorted(wanted, key=lambda number: number % 7)
    assert [orders.decode(one.message).number for one in letters] == [POISON]
    assert max(map(int, (folder / "calls").read_text().split())) > 100


async def test_of_a_batch_with_one_poison_message_all_others_take_effect_once(tmp_path: Path) -> None:
    """C3 C5 I1"""
    await check_batches(f"embedded:///{tmp_path}/broker.db", tmp_path, "orders", ("never",))


@pytest.mark.soak
async def test_they_do_so_through_kills_on_the_embedded_broker(tmp_path: Path) -> None:
    """C2 C4"""
    await check_batches(f"embedded:///{tmp_path}/broker.db", tmp_path, "orders", DEATHS)


@pytest.mark.soak
async def test_they_do_so_through_kills_on_each_broker(broker: Broker, tmp_path: Path, topic: str) -> None:
    """C2 C4"""
    await check_batches(broker.url_with(partitions=2), tmp_path, topic, DEATHS)
