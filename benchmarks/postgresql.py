"""PostgreSQL as the broker, beside bare inserts: ``python -m benchmarks.postgresql [PART …]``.

One server with its usual settings, so every commit waits for the disk.  The parts:

rates    256 callers publish, and one worker consumes; beside them, bare inserts of 200 rows in each commit
single   eight connections, each with one message at a time for one topic, beside the same inserts into a plain table
million  the rates while a backlog grows to a million messages and shrinks again
quiet    the CPU of an idle worker, and the time from the start of publishing a message to its handler
steady   the size of the tables while messages flow through for three minutes, with no retention
"""

from __future__ import annotations

import asyncio
import json
import logging
import statistics
import sys
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager

import anyio
import asyncpg
from tests.servers.cluster import free_ports
from tests.servers.postgresql import PORTS, run_postgresql

from benchmarks import ours
from benchmarks.embedded import Order, order
from benchmarks.measuring import Clock, Rates, Reading, Send, call_side_by_side
from reliamq.spi import cloudevent_attributes
from reliamq.topics import Topic

ROUNDS, MESSAGES, ROWS, SINGLE, STEP = 5, 40_000, 200, 4_000, 100_000
TABLE = "CREATE TABLE IF NOT EXISTS bare (id bigserial PRIMARY KEY, key bytea, attributes text, body bytea)"
INSERT = "INSERT INTO bare (key, attributes, body) "
WRITER = Topic("bare", Order, key=lambda order: order.account)


def row_of(number: int) -> tuple[bytes | None, str, bytes]:
    """What reliamq stores of an order."""
    message = WRITER.message(order(number))
    return message.key, json.dumps(cloudevent_attributes(message)), message.body


def new_topic() -> str:
    return f"bench-{uuid.uuid4().hex[:8]}"


@asynccontextmanager
async def connected(url: str) -> AsyncIterator[asyncpg.Connection]:
    connection = await asyncpg.connect(url)
    await connection.execute(TABLE)
    yield connection
    await connection.close()


async def bare_batches(url: str) -> Reading:
    columns = list(zip(*map(row_of, range(ROWS)), strict=True))
    async with connected(url) as connection:
        insert = f"{INSERT} SELECT * FROM unnest($1::bytea[], $2::text[], $3::bytea[])"
        commits = await call_side_by_side(MESSAGES // ROWS, lambda _: connection.execute(insert, *columns), callers=1)
    return Reading(commits.rate * ROWS, commits.cpu / ROWS)


async def rates(url: str) -> None:
    publish, consume = Rates("publish"), Rates("consume")
    for _ in range(ROUNDS):
        await publish.take("bare", bare_batches(url))
        await publish.take("reliamq", ours.publish(url, topic := new_topic(), MESSAGES))
        await consume.take("reliamq", ours.consume(url, topic, MESSAGES))
    publish.show()
    consume.show()


async def one_at_a_time(sends: list[Send]) -> Reading:
    free = list(sends)

    async def send(number: int) -> None:
        own = free.pop()
        await own(number)
        free.append(own)

    return await call_side_by_side(SINGLE, send, callers=len(sends))


async def single(url: str) -> None:
    await single_with(url, 0)
    await single_with(url, 2)


async def single_with(url: str, milliseconds: int) -> None:
    """milliseconds: by which each flush is delayed, as on a disk that is reached over a network."""
    publish, topic = Rates(f"flush + {milliseconds} ms"), new_topic()
    url += f"?commit_delay={milliseconds * 1000}&commit_siblings=0"
    async with AsyncExitStack() as stack:
        connections = [await stack.enter_async_context(connected(url)) for _ in range(8)]
        bare = [lambda one, to=to: to.execute(f"{INSERT} VALUES ($1, $2, $3)", *row_of(one)) for to in connections]
        applications = [await stack.enter_async_context(ours.publishing(url, topic)) for _ in range(8)]
        for _ in range(ROUNDS):
            await publish.take("bare", one_at_a_time(bare))
            await publish.take("reliamq", one_at_a_time(applications))
    publish.show()


@asynccontextmanager
async def working(url: str, topic: str, handled: Callable[[], None]) -> AsyncIterator[None]:
    (app, orders), stop = ours.make(url, topic), anyio.Event()

    @app.handler(orders, group=ours.GROUP, effects="repeatable")
    async def handle(order: Order) -> None:
        handled()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_worker, stop)
        yield
        stop.set()


async def million(url: str) -> None:
    topic, clocks = new_topic(), [Clock(STEP)]

    def handled() -> None:
        clocks[-1].handled()
        if clocks[-1].finished.is_set():
            clocks.append(Clock(STEP))

    async with ours.publishing(url, topic) as send:
        print("publish", [round((await call_side_by_side(STEP, send)).rate) for _ in range(10)])
    async with working(url, topic, handled):
        while len(clocks) <= 10:
            await clocks[-1].finished.wait()
    print("consume", [round(clock.reading.rate) for clock in clocks[:10]])


async def quiet(url: str) -> None:
    topic, came, delays = new_topic(), asyncio.Event(), []
    async with working(url, topic, came.set):
        await asyncio.sleep(3)
        before = time.process_time()
        await asyncio.sleep(30)
        print(f"idle worker: {(time.process_time() - before) / 30:.2%} of a core")
        async with ours.publishing(url, topic) as send:
            for number in range(200):
                await asyncio.sleep(0.03)
                came.clear()
                began = time.perf_counter()
                await send(number)
                await came.wait()
                delays.append((time.perf_counter() - began) * 1000)
    print(f"to the handler: median {statistics.median(delays):.1f} ms, 99 % {sorted(delays)[197]:.1f} ms")


async def steady(url: str) -> None:
    topic, sizes = new_topic(), []
    async with connected(url) as connection, working(url, topic, lambda: None), ours.publishing(url, topic) as send:
        for second in range(1, 181):
            await asyncio.gather(call_side_by_side(2_000, send), asyncio.sleep(1))
            if not second % 15:
                size = "SELECT pg_total_relation_size('reliamq_record') + pg_total_relation_size('reliamq_note')"
                sizes.append(await connection.fetchval(size) >> 20)
    print("MiB every 15 seconds, at 2,000 messages a second:", sizes)


PARTS: dict[str, Callable[[str], Awaitable[None]]] = {
    one.__name__: one for one in (rates, single, million, quiet, steady)
}

if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    if not PARTS.keys() >= set(sys.argv[1:]):
        sys.exit(__doc__)
    with run_postgresql(port=free_ports(1, PORTS)[0], fsync="on") as server:
        for part in sys.argv[1:] or PARTS:
            with server.fresh_database() as database:
                asyncio.run(PARTS[part](database))
