"""The cost of a worker that has many subscriptions and no messages, on Redis."""

from __future__ import annotations

import asyncio
import gc
import logging
import time

import anyio
import psutil

from benchmarks.broker import Broker, running
from benchmarks.figures import Figures
from benchmarks.orders import Order, order
from reliamq import Reliamq
from reliamq.settings import Settings

TOPICS = 50
GROUPS = ("first", "second")
SETTLING_SECONDS = 8.0
SAMPLES = 3
SAMPLE_SECONDS = 5.0

CPU_PERCENT = "CPU, % of a core"
CONNECTIONS = "connections"
CONNECTIONS_AFTER_MESSAGES = "connections after a message on each topic"


async def sample_idle_worker(broker: Broker, samples: int) -> Figures:
    """Sample a worker without messages. Then send each topic a message, which proves that all subscriptions work."""
    figures = Figures()
    stop = anyio.Event()
    handled = asyncio.Semaphore(0)

    async def handle(order: Order) -> None:
        handled.release()

    async with broker.fresh_name() as prefix:
        app = Reliamq(Settings(broker=broker.url))
        topics = [app.topic(f"{prefix}-{number}", Order) for number in range(TOPICS)]
        for topic in topics:
            for group in GROUPS:
                app.handler(topic, group=group, effects="repeatable")(handle)

        async with app, anyio.create_task_group() as tasks:
            tasks.start_soon(app.run_worker, stop)
            gc.freeze()  # as `reliamq run` does
            await asyncio.sleep(SETTLING_SECONDS)

            for _ in range(samples):
                figures.add(CPU_PERCENT, await _cpu_percent())
                figures.add(CONNECTIONS, _connections())

            for topic in topics:
                await topic.publish(order(0))
            for _ in range(TOPICS * len(GROUPS)):
                await handled.acquire()
            await asyncio.sleep(1)
            figures.add(CONNECTIONS_AFTER_MESSAGES, _connections())
            stop.set()
    return figures


def _connections() -> int:
    return len(psutil.Process().net_connections("tcp"))


async def _cpu_percent() -> float:
    started = time.monotonic()
    cpu_before = time.process_time()
    await asyncio.sleep(SAMPLE_SECONDS)
    return 100 * (time.process_time() - cpu_before) / (time.monotonic() - started)


def measure() -> Figures:
    with running("redis") as broker:
        return asyncio.run(sample_idle_worker(broker, SAMPLES))


if __name__ == "__main__":
    logging.disable()
    measure().show()
