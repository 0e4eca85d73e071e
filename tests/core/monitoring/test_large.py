"""The status counts a large backlog, and estimates many dead letters (S4). Run with `-s` to see its cost."""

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
MILLION = 1_000_000
BATCH = 5_000
READS = 50


def cpu_seconds(cluster: Cluster | None) -> float:
    """Return the CPU time of the servers, or of this process if there are none."""
    pids = [None] if cluster is None else [server.pid for server in cluster.servers]
    processes = [
        process for pid in pids for process in (psutil.Process(pid), *psutil.Process(pid).children(recursive=True))
    ]
    return sum(sum(process.cpu_times()[:2]) for process in processes)


async def check_status_of_large_backlog(stage: Stage, cluster: Cluster | None) -> None:
    await stage.declare()
    async with stage.backend.publisher() as publisher:
        for first in range(0, MILLION, BATCH):
            batch = [stage.message(b"x" * 100, key=b"%d" % number) for number in range(first, first + BATCH)]
            await publisher.send(batch, deadline=time.monotonic() + 120)
    async with stage.member() as consumer:
        await consumer.take(100)
        started_at = time.monotonic()
        async with stage.make_backend().status() as reader:
            (status,) = await reader.read([stage.spec("g")])
            first = time.monotonic() - started_at
            cpu = cpu_seconds(cluster)
            for _ in range(READS):
                await reader.read([stage.spec("g")])
            core_fraction = (cpu_seconds(cluster) - cpu) / READS / 10
    cost = f"{first:.2f} s including the connection; a read every ten seconds uses {core_fraction:.2%} of a core"
    print(f"\n{stage.backend.name}: {cost}")  # noqa: T201
    assert status.unfinished == pytest.approx(MILLION, rel=0.01)
    assert (status.oldest_seconds > 1, len(status.members)) == (True, 1)


async def test_a_million_messages_are_counted(broker: Broker, request: pytest.FixtureRequest) -> None:
    stage = Stage(lambda: open_backend(broker.url, {broker.name: broker.options}))

    await check_status_of_large_backlog(stage, request.getfixturevalue(broker.name))


async def test_a_million_messages_in_a_file_are_counted(tmp_path: Path) -> None:
    await check_status_of_large_backlog(Stage(lambda: open_backend(f"embedded:///{tmp_path}/broker.db")), None)


async def test_many_dead_letters_are_counted_or_estimated(broker: Broker) -> None:
    stage = Stage(lambda: open_backend(broker.url, {broker.name: broker.options}))
    count = 12_000
    await stage.declare()
    dead = [DeadLetterRecord(message, "g", "", "no", "", 1, datetime.now(UTC), "") for message in stage.numbered(count)]
    async with stage.backend.dead_letters() as dead_letters, stage.backend.status() as reader:
        for first in range(0, count, 500):
            await dead_letters.add(dead[first : first + 500], deadline=time.monotonic() + 60)
        try:
            for _ in range(10):
                (status,) = await reader.read([stage.spec("g")])
        finally:
            await dead_letters.remove(dead)

    if broker.name == "rabbitmq":
        assert status.dead_letters is None
    else:
        assert status.dead_letters == pytest.approx(count, rel=0.1 if "dead_letters" in status.estimates else 0)
