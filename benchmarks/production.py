"""What `profile = "production"` costs the main job, and what it stores. A run takes about four minutes.

The job runs with and without the profile at the same time, each with its own process and PostgreSQL server, so that a
change of the machine's speed affects both alike. Sent rows are kept for 90 s instead of days, and the measurement
starts when they expire. So it includes keeping, reconciling and deleting each row.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import multiprocessing
import time
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, suppress
from itertools import pairwise
from typing import Any, NamedTuple

import asyncpg
import psutil
from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import PORTS, run_postgresql

from benchmarks.figures import Figures
from benchmarks.job.implementations import reliamq
from benchmarks.job.observer import PROGRESS, observing
from benchmarks.job.turn import LoadGenerator
from benchmarks.job.workload import THROUGHPUT, Servers

KEEP_SECONDS = 90
WARMUP_SECONDS = 115
ROUND_SECONDS = 30
ROUNDS = 4

CPU = "µs of CPU per order"
IMPLEMENTATIONS = {"session": reliamq.with_sessions, "asyncpg": reliamq.with_asyncpg}
SETTINGS: Mapping[str, Mapping[str, Any]] = {
    "default": {"outbox": {"keep": 0}},
    "production": {"profile": "production", "outbox": {"keep": KEEP_SECONDS}},
}
BYTES_PER_ROW = "SELECT pg_total_relation_size('{0}') / count(*) FROM {0}"
STORAGE = {
    "MB per million sent rows": BYTES_PER_ROW.format("reliamq_outbox_sent"),
    "MB per million inbox rows": BYTES_PER_ROW.format("reliamq_processed"),
    "bytes per body": "SELECT avg(length(body)) FROM reliamq_outbox_sent",
}
UPKEEP = {
    "age of the oldest sent row, s": "SELECT extract(epoch FROM now()) - min(sent_at) FROM reliamq_outbox_sent",
    "age of the newest verified row, s": """
        SELECT extract(epoch FROM now()) - (state::json ->> 'verified_until')::float8
        FROM reliamq_history_progress WHERE name = 'reconciliation/status'""",
}
"""These show whether deletion and reconciliation have kept up with the load."""


class Sample(NamedTuple):
    """Running totals. The times are in seconds."""

    at: float
    orders: int
    client_cpu: float
    server_cpu: float


async def _take_sample(connection: asyncpg.Connection) -> Sample:
    server = psutil.Process(psutil.Process(connection.get_server_pid()).ppid())
    times = server.cpu_times()
    server_cpu = times.user + times.system + times.children_user + times.children_system
    for child in server.children():
        with suppress(psutil.NoSuchProcess):
            server_cpu += child.cpu_times().user + child.cpu_times().system

    return Sample(time.time(), await connection.fetchval(PROGRESS), time.process_time(), server_cpu)


async def _observe(connection: asyncpg.Connection, profile: str, start: float) -> Figures:
    figures = Figures()

    async def add_results(queries: Mapping[str, str]) -> None:
        if profile == "production":
            for label, query in queries.items():
                figures.add(label, float(await connection.fetchval(query)))

    await asyncio.sleep(start + KEEP_SECONDS - time.time())
    await add_results(STORAGE)

    samples = []
    for number in range(ROUNDS + 1):
        await asyncio.sleep(start + WARMUP_SECONDS + number * ROUND_SECONDS - time.time())
        samples.append(await _take_sample(connection))
    await add_results(UPKEEP)

    for before, after in pairwise(samples):
        orders = after.orders - before.orders
        client = (after.client_cpu - before.client_cpu) / orders * 1e6
        server = (after.server_cpu - before.server_cpu) / orders * 1e6
        figures.add(f"{THROUGHPUT}: {profile}", orders / (after.at - before.at))
        figures.add(f"{CPU}: {profile}", client + server)
        figures.add(f"{CPU}, in the server: {profile}", server)
    return figures


async def _run_job(kind: str, profile: str, database: str, start: float) -> Figures:
    servers = Servers(database, database, "orders")
    end = start + WARMUP_SECONDS + ROUNDS * ROUND_SECONDS + 1

    connection = await asyncpg.connect(database)
    async with observing(database) as observer:
        async with IMPLEMENTATIONS[kind](servers, **SETTINGS[profile]) as place, asyncio.TaskGroup() as tasks:
            gc.freeze()  # as `reliamq run` does
            tasks.create_task(LoadGenerator(place, observer).measure_throughput(end - time.time()))
            figures = await _observe(connection, profile, start)
        await observer.check_effects()

    await connection.close()
    return figures


def _measure(kind: str, profile: str, database: str, start: float) -> Figures:
    return asyncio.run(_run_job(kind, profile, database, start))


def _compare(kind: str, databases: Mapping[str, str]) -> Figures:
    start = time.time()
    figures = Figures()

    with ProcessPoolExecutor(len(databases), multiprocessing.get_context("spawn")) as pool:
        jobs = [pool.submit(_measure, kind, profile, database, start) for profile, database in databases.items()]
        for job in jobs:
            figures.update(job.result())

    for metric in (THROUGHPUT, CPU):
        figures[f"{metric}: production ÷ default"] = figures.ratios(f"{metric}: production", f"{metric}: default")
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.production", description=__doc__)
    parser.add_argument("kind", nargs="?", default="session", choices=IMPLEMENTATIONS, help="the kind of connection")
    arguments = parser.parse_args()

    with ExitStack() as stack:
        databases = {}
        for profile in SETTINGS:
            (port,) = free_ports(1, PORTS)
            server = stack.enter_context(run_postgresql(port=port, fsync="on", track_commit_timestamp="on"))
            databases[profile] = stack.enter_context(server.fresh_database())

        _compare(arguments.kind, databases).show()


if __name__ == "__main__":
    main()
