"""A measured turn needs exactly one effect for every order, and a turn with kills counts them. No time is judged."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace

import anyio
import psycopg
import pytest
from benchmarks.figures import Figures
from benchmarks.job import contestants, workload
from benchmarks.job.comparison import Comparison, Schedule, database_server
from benchmarks.job.contestants import Contestant
from benchmarks.job.implementations.commands import CommandsJob
from benchmarks.job.implementations.shared import Job, create_pool
from benchmarks.job.observer import observing
from benchmarks.job.workload import ASYNCPG_EFFECT, ASYNCPG_ORDER, Load, PlaceOrder, row_of
from benchmarks.orders import Order

from tests.support.servers.postgresql import PostgresqlServer
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.full]

SMALLEST_LOAD = Load(
    warmup_orders=1,
    full_seconds=1e-6,
    fixed_rate_seconds=0.04,
    idle_orders=1,
    one_key_seconds=1e-6,
    kills=2,
    orders_per_kill=20,
    loss_seconds=0,
    duplicate_seconds=0,
)


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresqlServer]:
    with database_server() as server:
        yield server


async def take_turn(server: PostgresqlServer, contestant: Contestant, load: Load = SMALLEST_LOAD) -> Figures:
    schedule = Schedule(rounds=1, load=load, turn_timeout=PROGRAM_TIMEOUT_SECONDS)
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


class StuckAfterCommit(LateDuplicate):
    """In each producer, the first order is between its commit and its effect when the kill comes."""

    @asynccontextmanager
    async def producer(self) -> AsyncIterator[PlaceOrder]:
        first_committed = anyio.Event()
        lock = anyio.Lock()

        async def place(order: Order) -> None:
            async with lock, pool.acquire() as connection, connection.transaction():
                await connection.execute(ASYNCPG_ORDER, *row_of(order))
                if first_committed.is_set():
                    await connection.execute(ASYNCPG_EFFECT, *row_of(order))
                    return
                first_committed.set()
            await anyio.sleep_forever()

        async with create_pool(self.servers.database, 1) as pool:
            yield place


@pytest.mark.parametrize(
    ("effects", "defects"),
    [
        pytest.param([1, 0, 3, 2, 4], (0, 0, 0), id="keys overtake each other"),
        pytest.param([0, 1, 4], (2, 0, 0), id="gaps"),
        pytest.param([0, 1, 2, 3, 4, 0, 0], (0, 1, 0), id="late copies"),
        pytest.param([4, 0, 1, 2, 3], (0, 0, 2), id="one order overtakes two"),
    ],
)
async def test_each_defect_is_counted_once(
    server: PostgresqlServer, effects: list[int], defects: tuple[int, ...]
) -> None:
    rows = [(number, f"account-{number % 2}", 1) for number in range(5)]
    with server.fresh_database() as database:
        with psycopg.connect(database) as connection, connection.cursor() as cursor:
            cursor.execute(workload.TABLES)
            cursor.executemany(workload.PSYCOPG_ORDER, rows)
            cursor.executemany(workload.PSYCOPG_EFFECT, [rows[number] for number in effects])

        async with observing(database, {}) as observer:
            counts = await observer.count_defects()

    assert counts == {workload.ORDERS: 5, **dict(zip(workload.DEFECTS, defects, strict=True))}


@pytest.mark.parametrize(("title", "violations"), [("a peer", []), ("reliamq", ["`stuck` lost 2 of its orders"])])
async def test_each_kill_loses_the_order_that_was_only_committed(
    server: PostgresqlServer, title: str, violations: list[str]
) -> None:
    contestant = Contestant("stuck", title, f"{__name__}:StuckAfterCommit", phases=("kills",))

    figures = await take_turn(server, contestant)

    assert [figures[contestant.label(metric)] for metric in workload.DEFECTS] == [[2], [0], [0]]
    assert figures.violations == violations


async def test_orders_that_wait_for_a_lease_are_not_lost(server: PostgresqlServer) -> None:
    contestant = contestants.SYNC.with_kills()

    figures = await take_turn(server, contestant, replace(SMALLEST_LOAD, kills=1, loss_seconds=PROGRAM_TIMEOUT_SECONDS))

    assert figures[contestant.label(workload.ORDERS)][0] >= SMALLEST_LOAD.orders_per_kill
    assert [figures[contestant.label(metric)] for metric in workload.DEFECTS] == [[0], [0], [0]]


async def test_separate_processes_yield_every_metric(server: PostgresqlServer) -> None:
    figures = await take_turn(server, replace(contestants.ASYNCPG, phases=("full", "rate", "idle", "key")))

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
