"""Measures a turn from outside, through PostgreSQL and the kernel, so that no contestant needs instrumentation."""

from __future__ import annotations

import asyncio
import os
import socket
import struct
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import asyncpg
import psutil

from benchmarks.job.workload import TABLES

POLL_SECONDS = 0.025
DATA_SEGMENTS_OFFSET = 156
"""The position of `tcpi_data_segs_out` in Linux's `struct tcp_info`."""

PROGRESS = "SELECT coalesce(pg_sequence_last_value('effects_position_seq'), 0)"
COUNTS = """
    SELECT count(*) FILTER (WHERE copies IS NULL) AS missing,
           count(*) FILTER (WHERE copies > 1) AS duplicated,
           count(*) FILTER (WHERE orders.number IS NULL) AS unexpected
    FROM orders FULL JOIN (SELECT number, count(*) AS copies FROM effects GROUP BY number) AS applied USING (number)
"""
TIMES = """
    SELECT extract(epoch FROM max(applied) - min(placed))::float8,
           percentile_cont(0.5) WITHIN GROUP (ORDER BY extract(epoch FROM applied - placed))
    FROM (SELECT pg_xact_commit_timestamp(orders.xmin) AS placed, pg_xact_commit_timestamp(effects.xmin) AS applied
          FROM orders JOIN effects USING (number) WHERE number >= $1) AS commits
"""


class WrongEffects(Exception):
    """An order does not have exactly one effect."""


class Observer:
    """A separate connection to the database of a turn. The server needs `track_commit_timestamp = on`."""

    def __init__(self, connection: asyncpg.Connection, server_port: int, own_port: int) -> None:
        self._connection = connection
        self._server_port = server_port
        self._own_port = own_port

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

    async def commit_times(self, first_order: int) -> tuple[float, float]:
        """Return the seconds from the first order to the last effect, and the median from an order to its effect."""
        duration, latency = await self._connection.fetchrow(TIMES, first_order)
        return duration, latency

    def requests_sent(self) -> dict[int, int]:
        """Return the number of TCP segments with data that each connection has sent to PostgreSQL, by local port.

        The result has the open connections of this process except the observer's. It is empty except on Linux.
        """
        if sys.platform != "linux":
            return {}

        segments = {}
        for connection in psutil.Process().net_connections("tcp"):
            if connection.raddr and connection.raddr.port == self._server_port:
                with suppress(OSError):  # a thread has closed the connection since it was listed
                    segments[connection.laddr.port] = _data_segments_sent(connection.fd)
        segments.pop(self._own_port, None)
        return segments


@asynccontextmanager
async def observing(database: str) -> AsyncIterator[Observer]:
    """Create the job's tables in an empty database, and yield its observer."""
    connection = await asyncpg.connect(database)
    try:
        await connection.execute(TABLES)
        server_port, own_port = await connection.fetchrow("SELECT inet_server_port(), inet_client_port()")
        yield Observer(connection, server_port, own_port)
    finally:
        await connection.close()


def _data_segments_sent(descriptor: int) -> int:
    with socket.socket(fileno=os.dup(descriptor)) as duplicate:
        info = duplicate.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, DATA_SEGMENTS_OFFSET + 4)
    return struct.unpack_from("I", info, DATA_SEGMENTS_OFFSET)[0]
