"""The status of a large backlog is right, and of many dead letters good enough (S4).  ``-s`` shows what it costs."""

from __future__ import annotations

import time
from datetime import UTC, datetime
from pathlib import Path

import psutil
import pytest

from reliamq.backends import open_backend
from reliamq.spi import DeadLetterRecord
from reliamq.testing.harness import Stage
from tests.support.broker_app import Broker
from tests.support.servers.cluster import Cluster

pytestmark = [pytest.mark.anyio, pytest.mark.soak, pytest.mark.timeout(3600)]
MILLION, BATCH, QUESTIONS = 1_000_000, 5_000, 50


def cpu_seconds(cluster: Cluster | None) -> float:
    """Of the servers; without any, of this process."""
    pids = [None] if cluster is None else [server.pid for server in cluster.servers]
    processes = [one for pid in pids for one in (psutil.Process(pid), *psutil.Process(pid).children(recursive=True))]
    return sum(sum(one.cpu_times()[:2]) for one in processes)


async def ask_about_a_million(stage: Stage, cluster: Cluster | None) -> None:
    await stage.declare()
    async with stage.backend.publisher() as publisher:
        for first in range(0, MILLION, BATCH):
            batch = [stage.message(b"x" * 100, key=b"%d" % number) for number in range(first, first + BATCH)]
            await publisher.send(batch, deadline=time.monotonic() + 120)
    async with stage.member() as member:
        await member.take(100)
        began = time.monotonic()
        async with stage.make_backend().status() as reader:
            (status,) = await reader.read([stage.spec("g")])
            first, cpu = time.monotonic() - began, cpu_seconds(cluster)
            for _ in range(QUESTIONS):
                await reader.read([stage.spec("g")])
            part = (cpu_seconds(cluster) - cpu) / QUESTIONS / 10
    print(f"\n{stage.backend.name}: {first:.2f} s with connecting; every ten seconds {part:.2%} of a core")  # noqa: T201
    assert status.unfinished == pytest.approx(MILLION, rel=0.01)
    assert (status.oldest_seconds > 1, len(status.members)) == (True, 1)


async def test_a_million_messages_are_counted(broker: Broker, request: pytest.FixtureRequest) -> None:
    stage = Stage(lambda: open_backend(broker.url, {broker.name: broker.options}))

    await ask_about_a_million(stage, request.getfixturevalue(broker.name))


async def test_a_million_messages_in_a_file_are_counted(tmp_path: Path) -> None:
    await ask_about_a_million(Stage(lambda: open_backend(f"embedded:///{tmp_path}/broker.db")), None)


async def test_many_dead_letters_are_counted_or_estimated(broker: Broker) -> None:
    stage, many = Stage(lambda: open_backend(broker.url, {broker.name: broker.options})), 12_000
    await stage.declare()
    dead = [DeadLetterRecord(one, "g", "", "no", "", 1, datetime.now(UTC), "") for one in stage.numbered(many)]
    async with stage.backend.dead_letters() as dead_letters, stage.backend.status() as reader:
        for first in range(0, many, 500):
            await dead_letters.add(dead[first : first + 500], deadline=time.monotonic() + 60)
        try:
            for _ in range(10):
                (status,) = await reader.read([stage.spec("g")])
        finally:
            await dead_letters.remove(dead)

    assert status.dead_letters == pytest.approx(many, rel=0.1 if "dead_letters" in status.estimates else 0)
