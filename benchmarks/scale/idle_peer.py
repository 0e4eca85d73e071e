"""`python -m benchmarks.scale.idle_peer BROKER` runs pgqueuer on PostgreSQL, and FastStream on the other brokers.

The peer handles one message on each of its deployment's topics, writes its health file, and idles until it is killed.
"""

from __future__ import annotations

import asyncio
import gc
import os
import sys
from collections.abc import Sequence

import anyio

from benchmarks.measuring import Clock
from benchmarks.orders import order


async def run_faststream(name: str, topics: Sequence[str], clock: Clock) -> None:
    from benchmarks.peers.faststream import faststream_on
    from benchmarks.scale.brokers import find_broker

    broker = find_broker(name)
    peer = faststream_on(broker)
    await asyncio.gather(*map(broker.create, topics))
    async with peer.client() as client:
        for topic in topics:
            await peer.publish(client, topic, order(0))
            await peer.subscribe(client, topic, clock)
        await client.start()
        await anyio.sleep_forever()


async def run_pgqueuer(topics: Sequence[str], clock: Clock) -> None:
    import asyncpg
    from pgqueuer import AsyncpgDriver, Queries, QueueManager

    async def handle(job: object) -> None:
        clock.handled()

    queries = Queries(AsyncpgDriver(await asyncpg.connect(os.environ["RELIAMQ_DATABASE"])))
    await queries.install()
    manager = QueueManager(queries)
    for topic in topics:
        manager.entrypoint(topic)(handle)
        await queries.enqueue(topic, None)
    await manager.run()


async def main(broker: str) -> None:
    topics = os.environ["SCALE_TOPICS"].split()
    clock = Clock(len(topics))
    async with asyncio.TaskGroup() as tasks:
        peer = run_pgqueuer(topics, clock) if broker == "postgresql" else run_faststream(broker, topics, clock)
        tasks.create_task(peer)
        await clock.finished.wait()
        gc.freeze()  # as `reliamq run` does
        await anyio.Path(f"{os.environ['SCALE_PROCESS']}.health").touch()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
