"""A turn of the main job yields figures only if every order has exactly one effect. No time is judged."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import anyio
import pytest
from benchmarks.figures import Figures
from benchmarks.job import contestants, workload
from benchmarks.job.comparison import Comparison, Schedule, database_server
from benchmarks.job.contestants import Contestant
from benchmarks.job.implementations.commands import CommandsJob
from benchmarks.job.implementations.shared import Job, create_pool
from benchmarks.job.workload import ASYNCPG_EFFECT, ASYNCPG_ORDER, Load, PlaceOrder, row_of
from benchmarks.orders import Order

from tests.support.servers.postgresql import PostgresqlServer
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.full]

SMALLEST_LOAD = Load(warmup_orders=1, full_seconds=1e-6, fixed_rate_seconds=0.04, idle_orders=1, one_key_seconds=1e-6)


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresqlServer]:
    with database_server() as server:
        yield server


async def take_turn(server: PostgresqlServer, contestant: Contestant) -> Figures:
    schedule = Schedule(rounds=1, load=SMALLEST_LOAD, turn_timeout=PROGRAM_TIMEOUT_SECONDS)
    return await Comparison(server, None, schedule).run([contestant])


class LateDuplicate(Job):
    """Its producer inserts the effects, and duplicates one after the last phase."""

    roles = ()

    @asynccontextmanager
    async def producer(self) -> AsyncIterator[PlaceOrder]:
        async def place(order: Order) -> None:
            await pool.execute(ASYNCPG_ORDER, *row_of(order))
            await pool.execute(ASYNCPG_EFFECT, *row_of(order))

        async with create_pool(self.servers.database, 2) as pool:
            yield place
            await pool.execute("INSERT INTO effects SELECT * FROM effects LIMIT 1")

    async def serve(self, role: str, stop: anyio.Event) -> None:
        """Return at once."""


class ExitingWorker(LateDuplicate):
    roles = (workload.WORKER,)

    @asynccontextmanager
    async def producer(self) -> AsyncIterator[PlaceOrder]:
        yield lambda order: anyio.sleep_forever()


async def test_separate_processes_yield_every_metric(server: PostgresqlServer) -> None:
    figures = await take_turn(server, contestants.ASYNCPG)

    label = contestants.ASYNCPG.label
    metrics = (workload.THROUGHPUT, workload.ONE_KEY_THROUGHPUT, workload.IDLE_LATENCY, *workload.CPU.values())
    assert figures.absent == {}
    assert figures.keys() >= set(map(label, metrics))
    assert all(figures[label(metric)][0] >= 1 for metric in workload.CONNECTIONS.values())
    assert figures[label(workload.COMMITS)][0] >= 2
    assert [len(latencies) for latencies in figures.samples[label(workload.LATENCIES)]] == [2]


def test_a_turn_waits_until_the_relay_listens() -> None:
    assert "pg_stat_activity" in CommandsJob.ready_query


async def test_a_duplicate_during_shutdown_fails_the_contestant(server: PostgresqlServer) -> None:
    figures = await take_turn(server, Contestant("late", "", f"{__name__}:LateDuplicate"))

    assert figures.absent == {"late": "0 missing, 1 duplicated, 0 unexpected"}


async def test_a_worker_that_exits_twice_fails_the_contestant(server: PostgresqlServer) -> None:
    contestant = Contestant("exiting", "", f"{__name__}:ExitingWorker")

    figures = await take_turn(server, contestant)

    assert figures.absent == {"exiting": "its worker exited"}
    assert figures == {contestant.label(workload.REPEATED_TURNS): [1]}
