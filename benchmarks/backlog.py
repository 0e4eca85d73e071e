"""Another topic's wait behind a million outbox rows, and the cost of draining them, beside another commit.

A relay drains PostgreSQL into a publisher that confirms at once, so the relay's own cost weighs more than usual.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime

import anyio
import psutil
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine
from tests.support.run import supervised_run
from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import PORTS, run_postgresql
from tests.system.upgrade.released import LATEST_RELEASE, environment

from benchmarks.figures import Figures
from benchmarks.measuring import in_turn
from reliamq import outbox
from reliamq.database import open_engine
from reliamq.outbox import Relay, SqlOutboxStore
from reliamq.spi import Confirmation, Message, Outcome

ROWS_PER_ORDER = 1000
"""The other topic gets one order for this many rows that were sent."""
INSERT = text("""
    INSERT INTO reliamq_outbox
        (message_id, bucket, topic, key, type, source, time, content_type, body, attempts, available_at, created_at)
    SELECT gen_random_uuid(), abs(hashint4(mod(number, 10000))) & 63, :topic, int4send(mod(number, 10000)), 'Order',
        'benchmark', :time, 'application/json', convert_to(repeat('x', 100), 'UTF8'), 0, 0, 0
    FROM generate_series(CAST(:first AS integer), CAST(:last AS integer)) AS number
""")


class InstantPublisher:
    """Adds the other topic's orders while the backlog drains, and records how long they have waited."""

    def __init__(self, engine: AsyncEngine, backlog: int) -> None:
        self.waits: list[float] = []
        self.drained = anyio.Event()
        self._engine = engine
        self._left = backlog
        self._orders = backlog // ROWS_PER_ORDER

    async def send(self, batch: Sequence[Message], **_: object) -> Sequence[Outcome]:
        orders = [message for message in batch if message.topic == "orders"]
        self.waits += [time.time() - order.time.timestamp() for order in orders]

        last = self._left // ROWS_PER_ORDER
        self._left -= len(batch) - len(orders)
        await add(self._engine, "orders", self._left // ROWS_PER_ORDER + 1, last)
        if len(self.waits) == self._orders:
            self.drained.set()
        return [Confirmation(message.id) for message in batch]


async def add(engine: AsyncEngine, topic: str, first: int, last: int) -> None:
    async with engine.begin() as connection:
        now = datetime.now(UTC).isoformat()
        await connection.execute(INSERT, {"topic": topic, "time": now, "first": first, "last": last})


def server_cpu(server: psutil.Process) -> float:
    """Return the CPU seconds of a server, including its processes that have ended."""
    seconds = sum(server.cpu_times()[:4])
    for child in server.children():
        with suppress(psutil.NoSuchProcess):
            seconds += sum(child.cpu_times()[:2])
    return seconds


async def take_turn(url: str, rows: int) -> dict[str, float]:
    async with open_engine(url) as engine, open_engine(url) as producer:
        await outbox.create_tables_async(engine)
        await add(producer, "imports", 1, rows)
        async with producer.connect() as connection:
            server = psutil.Process(await connection.scalar(text("SELECT pg_backend_pid()"))).parent()

        publisher = InstantPublisher(producer, rows)
        before = time.monotonic(), time.process_time(), server_cpu(server)
        await Relay(SqlOutboxStore(engine), publisher).run(publisher.drained)
        after = time.monotonic(), time.process_time(), server_cpu(server)

    seconds, relay_cpu, database_cpu = (end - start for start, end in zip(before, after, strict=True))
    return {
        "Rows per second": rows / seconds,
        "Relay CPU, s": relay_cpu,
        "PostgreSQL CPU, s": database_cpu,
        "Median wait, s": statistics.median(publisher.waits),
        "Longest wait, s": max(publisher.waits),
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.backlog", description=__doc__)
    parser.add_argument("--base", default=LATEST_RELEASE, metavar="COMMIT", help="by default the last release")
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--turn", metavar="URL", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.turn:
        print(json.dumps(asyncio.run(take_turn(given.turn, given.rows))))
        return

    figures = Figures()
    with supervised_run(), run_postgresql(port=free_ports(1, PORTS)[0], autovacuum="off") as server:
        for number in range(given.rounds):
            for version in in_turn(["today", given.base], number):
                with server.fresh_database() as url:
                    command = [sys.executable, "-m", "benchmarks.backlog", f"--rows={given.rows}", f"--turn={url}"]
                    output = subprocess.check_output(command, env=environment(version))
                for metric, value in json.loads(output).items():
                    figures.add(f"{metric}: {version}", value)
    figures.show()


if __name__ == "__main__":
    main()
