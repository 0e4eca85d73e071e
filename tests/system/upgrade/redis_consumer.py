"""Subscribes to several empty topics with any version, until stdin is closed. The argument is the broker's URL."""

import sys
from datetime import timedelta

import anyio

from reliamq.backends import open_backend

TOPICS = [f"topic-{number}" for number in range(6)]
WAIT = timedelta(minutes=2)


async def subscribe(url: str) -> None:
    backend = open_backend(url)

    async def consume(topic: str) -> None:
        async with backend.subscription(topic, "g", lease=WAIT) as consumer:
            while True:
                await consumer.receive(1, max_bytes=1, wait=WAIT)

    async with anyio.create_task_group() as tasks:
        for topic in TOPICS:
            tasks.start_soon(consume, topic)
        await anyio.to_thread.run_sync(sys.stdin.read)
        tasks.cancel_scope.cancel()


if __name__ == "__main__":
    anyio.run(subscribe, sys.argv[1])
