"""The outbox relay from PostgreSQL to Kafka, beside a relay written by hand, faststream-outbox and omni-box.

The time runs until the outbox is empty. Two reliamq relays run in one process, and so do two bare relays, which lock
2,000 rows, send them with the same headers, and delete them. Only reliamq and omni-box preserve per-key order.
"""

from __future__ import annotations

import asyncio
import gc
import logging
from collections.abc import Callable, Coroutine
from functools import partial
from importlib import import_module
from typing import Any

import anyio
import asyncpg
from aiokafka import AIOKafkaProducer
from sqlalchemy import insert

from benchmarks import ours
from benchmarks.draining import drained, tidy
from benchmarks.figures import OURS, Figures
from benchmarks.kafka import Kafka
from benchmarks.measuring import Reading, in_turn, rounds
from benchmarks.orders import messages_of
from benchmarks.postgresql import Postgresql
from reliamq import outbox
from reliamq.backends import open_backend
from reliamq.database import open_engine
from reliamq.outbox import OutboxMessage, Relay, SqlOutboxStore
from reliamq.outbox.table import columns_of

RELAYS, ROWS, SECONDS = 2, 20_000, 40.0
PEERS = {"faststream-outbox": "faststream_outbox", "omni-box": "omni_box"}
"""Their modules in ``benchmarks.peers``.  They get a tenth of the rows."""
WAITING = "SELECT FROM reliamq_outbox"
CLAIM = "SELECT * FROM reliamq_outbox ORDER BY position LIMIT 2000 FOR UPDATE SKIP LOCKED"
COLUMNS = {"ce_id": "message_id", "ce_type": "type", "ce_source": "source", "ce_time": "time"}


async def fill(database: Postgresql, topic: str, rows: int) -> None:
    async with open_engine(database.url) as engine:
        await outbox.create_tables_async(engine)
        async with engine.begin() as connection:
            await connection.execute(
                insert(OutboxMessage), list(map(columns_of, messages_of(range(rows), topic=topic)))
            )
    await tidy(database)


async def warmed(database: Postgresql, topic: str, rows: int, relay: Callable[[anyio.Event], Coroutine]) -> Reading:
    """Drain a few rows, so that connections are open and statements compiled.  Then return the reading for ``rows``."""
    for count in (100, rows):
        await fill(database, topic, count)
        stop = anyio.Event()
        reading = await drained(database, WAITING, count, [relay(stop) for _ in range(RELAYS)], stop)
    return reading


async def by_reliamq(kafka: Kafka, database: Postgresql, topic: str, rows: int) -> Reading:
    await ours.publish(kafka.url, topic, 1)  # this declares the topic
    async with open_engine(database.url) as engine, open_backend(kafka.url).publisher() as publisher:
        return await warmed(database, topic, rows, lambda stop: Relay(SqlOutboxStore(engine), publisher).run(stop))


async def by_hand(kafka: Kafka, database: Postgresql, topic: str, rows: int) -> Reading:
    async def relay(stop: anyio.Event) -> None:
        async with database.connected() as connection:
            while not stop.is_set():
                if not await _send_batch(connection, producer):
                    await asyncio.sleep(0.01)

    async with kafka.producer() as producer:
        return await warmed(database, topic, rows, relay)


async def _send_batch(connection: asyncpg.Connection, producer: AIOKafkaProducer) -> int:
    async with connection.transaction():
        rows = await connection.fetch(CLAIM)
        sent = [await producer.send(row["topic"], row["body"], row["key"], headers=_headers_of(row)) for row in rows]
        await asyncio.gather(*sent)
        positions = [row["position"] for row in rows]
        await connection.execute("DELETE FROM reliamq_outbox WHERE position = ANY($1)", positions)
    return len(rows)


def _headers_of(row: Any) -> list[tuple[str, bytes]]:
    return [
        *[(header, row[column].encode()) for header, column in COLUMNS.items()],
        ("ce_specversion", b"1.0"),
        ("ce_sequence", b"%d" % row["position"]),
        ("content-type", row["content_type"].encode()),
    ]


async def by_peer(module: str, kafka: Kafka, database: Postgresql, topic: str, rows: int) -> Reading:
    return await import_module(f"benchmarks.peers.{module}").relay(kafka, database, topic, rows // 10)


async def compare(kafka: Kafka, database: Postgresql, rows: int, seconds: float) -> Figures:
    relays = {OURS: by_reliamq, "bare": by_hand, **{name: partial(by_peer, module) for name, module in PEERS.items()}}
    figures = Figures()
    async with kafka.fresh_name() as prefix:
        await kafka.create(f"{prefix}-others")
        for number in rounds(seconds):
            for name in in_turn(list(relays), number):
                gc.freeze()  # as ``reliamq relay`` does
                topic = prefix if name == OURS else f"{prefix}-others"
                await figures.take("relay", name, partial(relays[name], kafka, database, topic, rows))
    return figures


def measure(quick: bool = False) -> Figures:
    with Kafka.running() as kafka, Postgresql.running() as database:
        return asyncio.run(compare(kafka, database, *((4_000, 0) if quick else (ROWS, SECONDS))))


if __name__ == "__main__":
    logging.disable()
    measure().show()
