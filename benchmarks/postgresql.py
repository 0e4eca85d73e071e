"""PostgreSQL as the broker, beside bare asyncpg: ``python -m benchmarks.postgresql [MESSAGES]``.

One server whose commits wait for the disk.  The bare client inserts what all waiting callers want in one statement,
and after each batch that it has read it stores how far it has come.
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Self

import asyncpg
from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import PORTS, run_postgresql

from benchmarks.broker import BATCH, Broker, gathering
from benchmarks.measuring import Send
from benchmarks.throughput import main
from reliamq.spi import Message, cloudevent_attributes

TABLES = """CREATE TABLE "{0}" (seq bigserial PRIMARY KEY, key bytea, attributes text, body bytea);
    CREATE TABLE "{0}-done" AS SELECT 0::bigint AS seq"""
INSERT = 'INSERT INTO "{}" (key, attributes, body) SELECT * FROM unnest($1::bytea[], $2::text[], $3::bytea[])'


class Postgresql(Broker):
    title = "PostgreSQL"

    @classmethod
    @contextmanager
    def running(cls) -> Iterator[Self]:
        with run_postgresql(port=free_ports(1, PORTS)[0], fsync="on") as server:
            yield cls(server.url("postgres"))

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[asyncpg.Connection]:
        connection = await asyncpg.connect(self.url)
        try:
            yield connection
        finally:
            await connection.close()

    async def version(self) -> str:
        async with self.connected() as connection:
            return connection.get_settings().server_version

    async def create(self, topic: str) -> None:
        async with self.connected() as connection:
            await connection.execute(TABLES.format(topic))

    async def remove(self, prefix: str) -> None:
        """Do nothing, because the server goes at the end."""

    @asynccontextmanager
    async def bare_publishing(self, topic: str, ready: Sequence[Message]) -> AsyncIterator[Send]:
        rows = [(one.key, json.dumps(cloudevent_attributes(one)), one.body) for one in ready]

        async def store(numbers: list[int]) -> None:
            await connection.execute(INSERT.format(topic), *zip(*[rows[one] for one in numbers], strict=True))

        async with self.connected() as connection, gathering(store) as send:
            yield send

    async def bare_batches(self, topic: str) -> AsyncGenerator[Sequence[bytes]]:
        read, done = f'SELECT * FROM "{topic}" WHERE seq > $1 ORDER BY seq LIMIT {BATCH}', 0
        async with self.connected() as connection:
            while rows := await connection.fetch(read, done):
                yield [row["body"] for row in rows]
                await connection.execute(f'UPDATE "{topic}-done" SET seq = $1', done := rows[-1]["seq"])


BROKER = Postgresql

if __name__ == "__main__":
    main(Postgresql)
