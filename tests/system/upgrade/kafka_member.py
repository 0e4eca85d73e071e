"""Consumes the topics given as arguments after the URL, in the group `g`, until stdin is closed."""

import asyncio
import sys
from datetime import timedelta

from reliamq.backends import open_backend


async def main(url: str, *topics: str) -> None:
    backend = open_backend(url)
    stopping = asyncio.create_task(asyncio.to_thread(sys.stdin.read))

    async def consume(topic: str) -> None:
        async with backend.subscription(topic, "g", lease=timedelta(minutes=1)) as subscription:
            while not stopping.done():
                await subscription.receive(1, max_bytes=1000, wait=timedelta(seconds=0.5))

    await asyncio.gather(*map(consume, topics))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
