"""Measures a turn from outside, through PostgreSQL and the kernel, so that no contestant needs instrumentation."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress

import asyncpg
import psutil

from benchmarks.job.workload import (
    COMMITS,
    CONNECTIONS,
    CPU,
    DOUBLED,
    LOST,
    ORDERS,
    REORDERED,
    SERVER,
    TOTAL_CPU,
    WAL_BYTES,
)

POLL_SECONDS = 0.025

PROGRESS = "SELECT coalesce(pg_sequence_last_value('effects_position_seq'), 0)"
COUNTS = """
    SELECT count(*) FILTER (WHERE copies IS NULL) AS missing,
           count(*) FILTER (WHERE copies > 1) AS duplicated,
           count(*) FILTER (WHERE orders.number IS NULL) AS unexpected
    FROM orders FULL JOIN (SELECT number, count(*) AS copies FROM effects GROUP BY number) AS applied USING (number)
"""
# An order was overtaken if its first effect came after that of a later order with the same key.
OVERTAKEN = """
    SELECT count(*) FILTER (WHERE number < newest)
    FROM (SELECT number, max(number) OVER (PARTITION BY account ORDER BY min(position)) AS newest
          FROM effects GROUP BY account, number) AS applied
"""
TIMES = """
    SELECT extract(epoch FROM max(applied) - min(placed))::float8,
           array_agg(round(extract(epoch FROM applied - placed) * 1000, 3)::float8)
    FROM (SELECT pg_xact_commit_timestamp(orders.xmin) AS placed, pg_xact_commit_timestamp(effects.xmin) AS applied
          FROM orders JOIN effects USING (number) WHERE number >= $1) AS commits
"""
# A transaction gets an id only if it writes or notifies.
WRITES = "SELECT (pg_current_wal_insert_lsn() - '0/0')::float8, pg_snapshot_xmax(pg_current_snapshot())::text::float8"


class WrongEffects(Exception):
    """An order does not have exactly one effect."""


class Observer:
    """A separate connection to the database of a turn. The server needs `track_commit_timestamp = on`.

    Args:
        connection: The connection, to a server on this machine.
        processes: The process ids of the contestant, by role.
    """

    def __init__(self, connection: asyncpg.Connection, processes: Mapping[str, int]) -> None:
        self._connection = connection
        self._processes = {role: psutil.Process(pid) for role, pid in processes.items()}

    async def query(self, statement: str) -> float:
        return float(await self._connection.fetchval(statement))

    async def wait_until(self, query: str) -> None:
        while not await self._connection.fetchval(query):  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)

    async def progress(self) -> int:
        """Return the number of effects that were inserted, including uncommitted ones. This scans no table."""
        return await self._connection.fetchval(PROGRESS)

    async def wait_for_effects(self, orders: int) -> None:
        """Wait until each of this many orders has a committed effect."""
        while await self.progress() < orders or (await self._connection.fetchrow(COUNTS))["missing"]:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)

    async def check_effects(self) -> None:
        """Raise `WrongEffects` unless every order has exactly one effect, and every effect has an order."""
        counts = await self._connection.fetchrow(COUNTS)
        if any(counts.values()):
            raise WrongEffects(", ".join(f"{count} {kind}" for kind, count in counts.items()))

    async def count_defects(self) -> dict[str, int]:
        """Return how many orders were committed, and how many of them were lost, doubled and reordered.

        Raises:
            WrongEffects: An effect has no order.
        """
        counts = await self._connection.fetchrow(COUNTS)
        if counts["unexpected"]:
            raise WrongEffects(f"{counts['unexpected']} unexpected")

        return {
            ORDERS: await self._connection.fetchval("SELECT count(*) FROM orders"),
            LOST: counts["missing"],
            DOUBLED: counts["duplicated"],
            REORDERED: await self._connection.fetchval(OVERTAKEN),
        }

    async def commit_times(self, first_order: int) -> tuple[float, list[float]]:
        """Return the seconds from the first order to the last effect, and the milliseconds from each to its effect."""
        duration, latencies = await self._connection.fetchrow(TIMES, first_order)
        return duration, latencies

    async def costs(self) -> dict[str, float]:
        """Return the running total of each metric that is reported per order."""
        cpu = {CPU[role]: _cpu_milliseconds(process) for role, process in self._processes.items()}
        cpu[CPU[SERVER]] = self._server_cpu_milliseconds()
        wal_bytes, commits = await self._connection.fetchrow(WRITES)
        return {**cpu, TOTAL_CPU: sum(cpu.values()), WAL_BYTES: wal_bytes, COMMITS: commits}

    async def connections(self) -> dict[str, float]:
        """Return the number of open connections to PostgreSQL for each role, without the observer's."""
        server_port, own_port = await self._connection.fetchrow("SELECT inet_server_port(), inet_client_port()")
        return {
            CONNECTIONS[role]: sum(
                bool(socket.raddr) and socket.raddr.port == server_port and socket.laddr.port != own_port
                for socket in process.net_connections("tcp")
            )
            for role, process in self._processes.items()
        }

    def _server_cpu_milliseconds(self) -> float:
        """Return the CPU time of the server's running and finished processes, except the observer's."""
        own_backend = psutil.Process(self._connection.get_server_pid())
        postmaster = own_backend.parent()
        backends = [backend for backend in postmaster.children() if backend != own_backend]

        total = _cpu_milliseconds(postmaster)
        for backend in backends:
            with suppress(psutil.NoSuchProcess):
                total += _cpu_milliseconds(backend)
        return total


@asynccontextmanager
async def observing(database: str, processes: Mapping[str, int]) -> AsyncIterator[Observer]:
    connection = await asyncpg.connect(database)
    try:
        yield Observer(connection, processes)
    finally:
        await connection.close()


def _cpu_milliseconds(process: psutil.Process) -> float:
    times = process.cpu_times()
    return 1000 * (times.user + times.system + times.children_user + times.children_system)
