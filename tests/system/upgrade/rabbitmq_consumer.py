"""Consumes topics with any version until it is killed. The arguments are the broker's URL and the topics."""

import asyncio
import sys
from contextlib import suppress
from datetime import timedelta

from reliamq.backends import open_backend
from reliamq.spi import Ack, Backend, BrokerUnavailable

WAIT = timedelta(minutes=2)


async def consume(backend: Backend, topic: str) -> None:
    async with backend.subscription(topic, "g", lease=WAIT) as consumer:
        while True:
            with suppress(BrokerUnavailable):
                deliveries = await consumer.receive(10, max_bytes=1 << 20, wait=WAIT)
                await consumer.settle([Ack(delivery) for delivery in deliveries])


async def consume_all(url: str, *topics: str) -> None:
    backend = open_backend(url)
    async with asyncio.TaskGroup() as tasks:  # after a cancellation, this waits until all consumers have closed
        for topic in topics:
            tasks.create_task(consume(backend, topic))


if __name__ == "__main__":
    asyncio.run(consume_all(*sys.argv[1:]))
