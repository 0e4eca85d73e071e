"""A turn of the main job yields figures only if every order has exactly one effect. No time is judged."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import pytest
from benchmarks.job.implementations import reliamq
from benchmarks.job.implementations.shared import create_pool
from benchmarks.job.observer import WrongEffects
from benchmarks.job.turn import take_turn
from benchmarks.job.workload import (
    ASYNCPG_EFFECT,
    ASYNCPG_ORDER,
    LATENCY,
    THROUGHPUT,
    Load,
    PlaceOrder,
    Servers,
    row_of,
)
from benchmarks.orders import Order

from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import PORTS, PostgresqlServer, run_postgresql

pytestmark = [pytest.mark.anyio, pytest.mark.full]

SMALLEST_LOAD = Load(warmup_orders=3, seconds=0, idle_orders=1)


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresqlServer]:
    with run_postgresql(port=free_ports(1, PORTS)[0], fsync="on", track_commit_timestamp="on") as server:
        yield server


@pytest.fixture
def servers(server: PostgresqlServer) -> Iterator[Servers]:
    with server.fresh_database() as database:
        yield Servers(database, broker=database, topic="orders")


@asynccontextmanager
async def with_late_duplicate(servers: Servers) -> AsyncIterator[PlaceOrder]:
    async def place(order: Order) -> None:
        await pool.execute(ASYNCPG_ORDER, *row_of(order))
        await pool.execute(ASYNCPG_EFFECT, *row_of(order))

    async with create_pool(servers.database, 2) as pool:
        yield place
        await pool.execute("INSERT INTO effects SELECT * FROM effects LIMIT 1")


async def test_a_correct_contestant_has_figures(servers: Servers) -> None:
    figures = await take_turn(reliamq.with_asyncpg, servers, SMALLEST_LOAD)

    assert figures.keys() >= {THROUGHPUT, LATENCY}


async def test_a_duplicate_during_shutdown_fails_the_turn(servers: Servers) -> None:
    with pytest.raises(WrongEffects, match="0 missing, 1 duplicated, 0 unexpected"):
        await take_turn(with_late_duplicate, servers, SMALLEST_LOAD)
